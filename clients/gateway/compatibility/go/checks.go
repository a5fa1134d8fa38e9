// Checks Go libraries, with their default settings, against the server at $REDIS_URL.
// See testnet/system/test_redis_libraries.py for the protocol.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redis/redis_rate/v10"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
)

const workers, callsPerWorker = 3, 4

var (
	ctx    = context.Background()
	client = redis.NewClient(must(redis.ParseURL(os.Getenv("REDIS_URL"))))
)

func checkRedsync() {
	locks := redsync.New(goredis.NewPool(client))
	first := locks.NewMutex("go:mutex")
	acquire(first)
	expect(locks.NewMutex("go:mutex").TryLock() != nil, "a held mutex was acquired")
	expect(must(first.Extend()) && must(first.Valid()), "the holder cannot extend the mutex")
	expect(must(first.Unlock()), "the holder cannot unlock the mutex")
	extended, _ := first.Extend()
	expect(!extended, "an unlocked mutex was extended")

	must(client.Set(ctx, "go:guarded", 0, 0).Result())
	concurrently(func() {
		mutex := locks.NewMutex("go:mutex")
		acquire(mutex)
		number := must(client.Get(ctx, "go:guarded").Int())
		must(client.Set(ctx, "go:guarded", number+1, 0).Result())
		expect(must(mutex.Unlock()), "the holder cannot unlock the mutex")
	})
	total := must(client.Get(ctx, "go:guarded").Int())
	expect(total == workers*callsPerWorker, "the guarded counter is %d", total)
}

// acquire waits for the mutex. Lock gives up after 32 attempts, which is not an error under
// contention.
func acquire(mutex *redsync.Mutex) {
	for err := mutex.Lock(); err != nil; err = mutex.Lock() {
		var taken *redsync.ErrTaken
		expect(errors.As(err, &taken) || errors.Is(err, redsync.ErrFailed), "%v", err)
	}
}

func checkRedislock() {
	var holders atomic.Int32
	var held *redislock.Lock
	concurrently(func() {
		lock, err := redislock.Obtain(ctx, client, "go:lock", time.Hour, nil)
		if !errors.Is(err, redislock.ErrNotObtained) {
			held = must(lock, err)
			holders.Add(1)
		}
	})
	expect(holders.Load() == 1, "the lock has %d holders", holders.Load())
	must(0, held.Refresh(ctx, 5*time.Hour, nil))
	expect(must(held.TTL(ctx)) > time.Hour, "the lock was not extended")
	must(0, held.Release(ctx))
}

func checkRedisRate() {
	limiter := redis_rate.NewLimiter(client)
	var admitted atomic.Int32
	concurrently(func() {
		admitted.Add(int32(must(limiter.Allow(ctx, "ann", redis_rate.PerHour(5))).Allowed))
	})
	expect(admitted.Load() == 5, "%d requests were admitted", admitted.Load())
	must(0, limiter.Reset(ctx, "ann"))
}

// concurrently runs call in several goroutines and passes a panic on to its caller.
func concurrently(call func()) {
	var group sync.WaitGroup
	failures := make(chan string, workers)
	for range workers {
		group.Go(func() {
			defer func() {
				if failure := recover(); failure != nil {
					failures <- fmt.Sprintf("%v\n%s", failure, debug.Stack())
				}
			}()
			for range callsPerWorker {
				call()
			}
		})
	}
	group.Wait()
	if len(failures) > 0 {
		panic(<-failures)
	}
}

func must[T any](value T, err error) T {
	expect(err == nil, "%v", err)
	return value
}

func expect(condition bool, format string, arguments ...any) {
	if !condition {
		panic(fmt.Sprintf(format, arguments...))
	}
}

func repeat(name string, check func()) {
	defer func() {
		fmt.Fprintf(os.Stderr, "%s: %v\n%s", name, recover(), debug.Stack())
		fmt.Println("failed", name)
	}()
	fmt.Println("started", name)
	for {
		check()
		fmt.Println("passed", name)
	}
}

func main() {
	go repeat("redsync", checkRedsync)
	go repeat("redislock", checkRedislock)
	go repeat("redis_rate", checkRedisRate)
	time.Sleep(time.Hour) // until terminated
}
