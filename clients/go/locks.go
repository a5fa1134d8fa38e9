package atoll

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"sync"
	"time"
)

// lockPoll is the longest wait of one request. A gateway that hangs is noticed only after it.
const lockPoll = 10 * time.Second

// LockOptions are the settings of an acquisition.
type LockOptions struct {
	// TTL is the time after which the lock of a dead holder expires, from 1 s to 1 day. The default
	// is 15 s.
	TTL time.Duration
	// Wait is the longest wait for a held lock. Zero waits until the context ends, and [NoWait] fails
	// at once.
	Wait time.Duration
	// Holder is the name that other clients see. The default is the host name and the process ID.
	Holder string
}

// NoWait is the [LockOptions.Wait] of an acquisition that does not wait for a held lock.
const NoWait time.Duration = -1

// Lease is one acquisition of a lock, which is renewed in the background until it is released.
//
// The lease is renewed after each third of its TTL. It counts as lost once no renewal has succeeded
// for two thirds, which leaves the last third to stop the work.
type Lease struct {
	// Token is the fencing token, for [Fence]. Every later holder receives a greater one.
	Token   uint64
	Receipt Receipt

	bucket   *Bucket
	name     string
	interval time.Duration
	ctx      context.Context
	end      context.CancelCauseFunc
	release  sync.Once
}

type lockDocument struct {
	Holder  string
	Token   *unsigned
	TTL     int64 `json:"ttl_ms"`
	Receipt Receipt
}

var errReleased = errors.New("atoll: the lock was released")

// Lock acquires a lock in a strong bucket, the same as that of `atoll lock`. It is not reentrant.
// It fails with [ErrLockHeld] if the lock does not become free in time. The context limits only the
// acquisition.
func (b *Bucket) Lock(ctx context.Context, name string, options LockOptions) (*Lease, error) {
	sent := time.Now()
	granted, err := b.waitForGrant(ctx, name, options)
	if err != nil {
		return nil, err
	}
	lease := &Lease{Token: uint64(*granted.Token), Receipt: granted.Receipt, bucket: b, name: name}
	lease.interval = time.Duration(granted.TTL) * time.Millisecond / 3
	if time.Since(sent) > lease.interval { // The lease began at an unknown time during the wait.
		if sent, err = time.Now(), lease.send(ctx, "PUT"); err != nil {
			return nil, err
		}
	}
	lease.ctx, lease.end = context.WithCancelCause(context.WithoutCancel(ctx))
	go lease.keepAlive(sent)
	return lease, nil
}

// LockHolder returns the name of the holder of a lock, or an empty string if it is free.
func (b *Bucket) LockHolder(ctx context.Context, name string) (string, error) {
	document, err := call[lockDocument](ctx, b.client, b.lockRequest(get(""), name))
	return document.Holder, err
}

func (b *Bucket) waitForGrant(ctx context.Context, name string, options LockOptions) (lockDocument, error) {
	host, _ := os.Hostname()
	fixed := []Option{
		newOperationID(), // identifies this waiter in all requests
		TTL(cmp.Or(options.TTL, 15*time.Second)),
		{"holder", cmp.Or(options.Holder, fmt.Sprintf("%.100s:%d", host, os.Getpid()))},
	}
	timeout, started, delay := b.client.config.Timeout, time.Now(), backoff{}
	if options.Wait != 0 {
		delay.deadline = started.Add(max(options.Wait, timeout))
	}
	for {
		r := write("POST", "", nil)
		if r.wait = lockPoll; options.Wait != 0 {
			r.wait = min(max(options.Wait-time.Since(started), 0), lockPoll)
		}
		keepsPlace := r.wait == lockPoll
		waiting := []Option{{"wait", durationText(r.wait)}, {"keep-place", strconv.FormatBool(keepsPlace)}}
		r = b.lockRequest(r, name, extend(fixed, waiting...)...)
		result, failure := b.client.attempt(ctx, r, time.Now().Add(r.wait+timeout), timeout/3)
		var granted lockDocument
		switch {
		case failure == nil:
			if err := decode(result.body, &granted, true); err != nil || granted.Token != nil {
				return granted, err
			}
			return granted, refused(ErrProxy, "the response has no fencing token")
		case failure.Class == ErrLockHeld && keepsPlace:
		case !failure.Transient || !delay.sleep(ctx, failure):
			return granted, failure
		}
	}
}

func (b *Bucket) lockRequest(r request, name string, options ...Option) request {
	r.path, r.isUnpooled = b.path("locks/"), true
	return b.parameters(generalOptions, options).with(keyOption(name)).applyTo(r)
}

// Context returns a context that ends when the lease is lost or released. After a loss,
// [context.Cause] matches [ErrLockLost].
func (l *Lease) Context() context.Context { return l.ctx }

// Release releases the lock. It fails with [ErrLockLost] if the lease had been lost, so that another
// holder may have run concurrently. A second call does nothing.
func (l *Lease) Release(ctx context.Context) (err error) {
	l.release.Do(func() {
		l.end(errReleased)
		if loss := context.Cause(l.ctx); loss != errReleased {
			ctx, cancel := context.WithTimeout(ctx, min(l.interval, time.Second))
			defer cancel()
			_, err = l.send(ctx, "DELETE"), loss
		} else if err = l.send(ctx, "DELETE"); errors.Is(err, ErrLockLost) && MaybeApplied(err) {
			err = nil // An earlier attempt has released the lock.
		}
	})
	return err
}

func (l *Lease) send(ctx context.Context, method string) error {
	r := l.bucket.lockRequest(write(method, "", nil), l.name, Fence(l.Token))
	_, err := call[struct{}](ctx, l.bucket.client, r)
	return err
}

// keepAlive renews the lease. renewed is the time at which the last successful request was sent.
func (l *Lease) keepAlive(renewed time.Time) {
	for next := renewed.Add(l.interval); ; {
		select {
		case <-l.ctx.Done():
			return
		case <-time.After(time.Until(next)):
		}
		sent, expiry := time.Now(), renewed.Add(2*l.interval)
		// The wall clock, unlike the monotonic one, also advances while the host is suspended.
		if !sent.Before(expiry) || sent.Round(0).Sub(renewed.Round(0)) > 3*l.interval {
			l.end(refused(ErrLockLost, "the lock %q could not be renewed in time", l.name))
			return
		}
		ctx, cancel := context.WithDeadline(l.ctx, expiry)
		err := l.send(ctx, "PUT")
		cancel()
		switch {
		case err == nil:
			renewed, next = sent, sent.Add(l.interval)
		case errors.Is(err, ErrLockLost):
			l.end(err)
		default:
			next = time.Now().Add(min(time.Until(expiry), l.interval/10))
		}
	}
}
