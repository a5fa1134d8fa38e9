// Package runner repeats one operation. ../../load.py describes the protocol.
package runner

import (
	"bufio"
	crypto "crypto/rand"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// Keys is the number of keys in use.
const Keys = 1000

const warmup = 300 * time.Millisecond

// An Operation takes a name that no other call in flight has.
type Operation func(own string)

// Must ends the program if there is an error.
func Must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

// AnyKey returns a random one of the keys.
func AnyKey() string { return "k" + strconv.Itoa(rand.IntN(Keys)) }

// Value returns 1 KiB of random bytes.
func Value() []byte {
	value := make([]byte, 1024)
	Must(crypto.Read(value))
	return value
}

func repeat(call Operation, inFlight int, duration time.Duration) int64 {
	end := time.Now().Add(duration)
	var calls atomic.Int64
	var workers sync.WaitGroup
	for number := range inFlight {
		workers.Go(func() {
			for own := "w" + strconv.Itoa(number); time.Now().Before(end); calls.Add(1) {
				call(own)
			}
		})
	}
	workers.Wait()
	return calls.Load()
}

// Run repeats the operation that the arguments of the program name.
func Run(operations map[string]Operation) {
	if len(os.Args) != 4 {
		log.Fatal("usage: load OPERATION IN-FLIGHT SECONDS")
	}
	call := operations[os.Args[1]]
	if call == nil {
		log.Fatalf("unknown operation %q", os.Args[1])
	}
	inFlight := Must(strconv.Atoi(os.Args[2]))
	duration := time.Duration(Must(strconv.Atoi(os.Args[3]))) * time.Second
	input := bufio.NewReader(os.Stdin)

	repeat(call, inFlight, warmup)
	fmt.Println("ready")
	Must(input.ReadString('\n'))
	fmt.Println(repeat(call, inFlight, duration))
	Must(io.Copy(io.Discard, input))
}
