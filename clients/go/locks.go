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

// cleanupWait is the time for which a failed or cancelled call waits for the release of its lock.
const cleanupWait = 500 * time.Millisecond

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
// acquisition. A call that fails or is cancelled releases the lock if it may have been granted.
func (b *Bucket) Lock(ctx context.Context, name string, options LockOptions) (*Lease, error) {
	host, _ := os.Hostname()
	holder := cmp.Or(options.Holder, fmt.Sprintf("%.100s:%d", host, os.Getpid()))
	a := &acquisition{bucket: b, name: name, holder: holder, id: newOperationID()}
	lease, err := a.acquire(ctx, cmp.Or(options.TTL, 15*time.Second), options.Wait)
	if err != nil && a.isPending {
		select {
		case <-detach(ctx, a.withdraw): // If this fails, the lock expires.
		case <-time.After(cleanupWait):
		}
	}
	return lease, err
}

// detach runs work in the background, where the end of the context does not stop it.
func detach(ctx context.Context, work func(context.Context) error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- work(context.WithoutCancel(ctx)) }()
	return result
}

// acquisition is one call of [Bucket.Lock].
type acquisition struct {
	bucket       *Bucket
	name, holder string
	// id identifies this waiter in all its requests.
	id Option
	// isPending is true if the cluster may list this waiter as the holder or in the queue.
	isPending bool
}

func (a *acquisition) acquire(ctx context.Context, ttl, wait time.Duration) (*Lease, error) {
	sent := time.Now()
	granted, err := a.waitForGrant(ctx, ttl, wait)
	if err != nil {
		return nil, err
	}
	lease := a.lease(granted)
	if time.Since(sent) > lease.interval { // The lease began at an unknown time during the wait.
		if sent, err = time.Now(), lease.send(ctx, "PUT"); err != nil {
			return nil, err
		}
	}
	lease.ctx, lease.end = context.WithCancelCause(context.WithoutCancel(ctx))
	go lease.keepAlive(sent)
	return lease, nil
}

func (a *acquisition) waitForGrant(
	ctx context.Context, ttl, wait time.Duration,
) (lockDocument, error) {
	client := a.bucket.client
	timeout, started, delay := client.config.Timeout, time.Now(), backoff{}
	if wait != 0 {
		delay.deadline = started.Add(max(wait, timeout))
	}
	for {
		poll := lockPoll
		if wait != 0 {
			poll = min(max(max(wait, 0)-time.Since(started), 0), lockPoll)
		}
		limit := time.Now().Add(poll + timeout)
		result, failure := client.attempt(ctx, a.request(ttl, poll), limit, timeout/3)
		var granted lockDocument
		switch {
		case failure == nil:
			a.isPending = true
			if err := decode(result.body, &granted, true); err != nil || granted.Token != nil {
				return granted, err
			}
			return granted, refused(ErrProxy, "the response has no fencing token")
		case failure.Class == ErrLockHeld:
			if a.isPending = poll == lockPoll; !a.isPending {
				return granted, failure
			}
		default:
			a.isPending = a.isPending || failure.Effect != NotApplied
			if !failure.Transient || !delay.sleep(ctx, failure) {
				return granted, failure
			}
		}
	}
}

// withdraw repeats the acquisition without waiting, which returns its token or leaves the queue.
func (a *acquisition) withdraw(ctx context.Context) error {
	granted, err := call[lockDocument](ctx, a.bucket.client, a.request(time.Second, 0))
	if err != nil || granted.Token == nil {
		return err
	}
	return a.lease(granted).send(ctx, "DELETE")
}

func (a *acquisition) request(ttl, wait time.Duration) request {
	r := write("POST", "", nil)
	r.wait = wait
	return a.bucket.lockRequest(r, a.name,
		a.id,
		TTL(ttl),
		Option{"holder", a.holder},
		Option{"wait", durationText(wait)},
		Option{"keep-place", strconv.FormatBool(wait == lockPoll)},
	)
}

func (a *acquisition) lease(granted lockDocument) *Lease {
	return &Lease{
		Token:    uint64(*granted.Token),
		Receipt:  granted.Receipt,
		bucket:   a.bucket,
		name:     a.name,
		interval: time.Duration(granted.TTL) * time.Millisecond / 3,
	}
}

// LockHolder returns the name of the holder of a lock, or an empty string if it is free.
func (b *Bucket) LockHolder(ctx context.Context, name string) (string, error) {
	document, err := call[lockDocument](ctx, b.client, b.lockRequest(get(""), name))
	return document.Holder, err
}

func (b *Bucket) lockRequest(r request, name string, options ...Option) request {
	r.path, r.isUnpooled = b.path("locks/"), true
	return b.parameters(generalOptions, nil).with(options...).with(keyOption(name)).applyTo(r)
}

// Context returns a context that ends when the lease is lost or released. After a loss,
// [context.Cause] matches [ErrLockLost].
func (l *Lease) Context() context.Context { return l.ctx }

// Release releases the lock. It fails with [ErrLockLost] if the lease had been lost, so that another
// holder may have run concurrently. A second call does nothing.
//
// The release is completed even if the context has ended. The call then waits only briefly for it.
func (l *Lease) Release(ctx context.Context) (err error) {
	l.release.Do(func() {
		l.end(errReleased)
		result := detach(ctx, l.giveUp)
		select {
		case err = <-result:
			return
		case <-ctx.Done():
		}
		select {
		case err = <-result:
		case <-time.After(cleanupWait):
			detail := "the release continues in the background"
			err = &Error{Class: ErrTimeout, Effect: Unknown, Transient: true, Detail: detail}
		}
		if loss := context.Cause(l.ctx); loss != errReleased {
			err = loss
		} else if err != nil {
			err = asError(err).within(ctx)
		}
	})
	return err
}

// giveUp deletes the lock of a lease that has ended.
func (l *Lease) giveUp(ctx context.Context) error {
	if loss := context.Cause(l.ctx); loss != errReleased {
		ctx, cancel := context.WithTimeout(ctx, min(l.interval, time.Second))
		defer cancel()
		_ = l.send(ctx, "DELETE")
		return loss
	}
	err := l.send(ctx, "DELETE")
	if errors.Is(err, ErrLockLost) && MaybeApplied(err) {
		return nil // An earlier attempt has released the lock.
	}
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
			next = time.Now().Add(min(time.Until(expiry), asError(err).RetryAfter+l.interval/10))
		}
	}
}
