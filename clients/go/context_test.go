package atoll_test

import (
	"context"
	"errors"
	"io"
	"iter"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"atoll"
)

func TestCancellationEndsACallAndReportsItsEffect(t *testing.T) {
	for name, test := range map[string]struct {
		call         func(context.Context, *atoll.Bucket) error
		maybeApplied bool
	}{
		"get": {func(ctx context.Context, b *atoll.Bucket) error {
			_, err := b.Get(ctx, "k")
			return err
		}, false},
		"delete": {func(ctx context.Context, b *atoll.Bucket) error {
			_, err := b.Delete(ctx, "k")
			return err
		}, true},
		"lock": {func(ctx context.Context, b *atoll.Bucket) error {
			_, err := b.Lock(ctx, "k", atoll.LockOptions{})
			return err
		}, true},
		"watch": {func(ctx context.Context, b *atoll.Bucket) error {
			for _, err := range b.Watch(ctx, "k") {
				return err
			}
			return nil
		}, false},
	} {
		ctx, cancel := context.WithCancel(context.Background())
		silent := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if ctx.Err() != nil { // A cancelled acquisition asks whether it holds the lock.
				w.WriteHeader(http.StatusNotFound)
				return
			}
			io.Copy(io.Discard, r.Body) // The server sees a closed connection only after the body.
			cancel()
			<-r.Context().Done()
		}))
		client, _ := atoll.New(atoll.Config{URLs: []string{silent.URL}, Token: "t", DisableDiscovery: true})
		err := test.call(ctx, client.Bucket("b"))
		if !errors.Is(err, context.Canceled) || atoll.MaybeApplied(err) != test.maybeApplied {
			t.Errorf("%s: %v", name, err)
		}
		silent.Close()
	}
}

func firstError[T any](items iter.Seq2[T, error]) error {
	for _, err := range items {
		if err != nil {
			return err
		}
	}
	return nil
}

// everyCall has one call for each loop in which the client waits.
func everyCall(ctx context.Context, b *atoll.Bucket) map[string]func() error {
	changes := []atoll.Change{atoll.Delete("k"), atoll.Increment("k", 1)}
	keep := func([][]byte) ([]byte, error) { return nil, nil }
	return map[string]func() error{
		"get":       func() error { return errorOf(b.Get(ctx, "k")) },
		"increment": func() error { return errorOf(b.Increment(ctx, "k", 1)) },
		"modify":    func() error { return errorOf(b.Modify(ctx, "k", keep)) },
		"get many":  func() error { return errorOf(b.GetMany(ctx, atoll.Keys("k"))) },
		"batch":     func() error { return errorOf(b.Batch(ctx, changes)) },
		"counters":  func() error { return errorOf(b.Batch(ctx, changes[1:])) },
		"row batch": func() error { return errorOf(b.BatchRows(ctx, "k", changes[1:])) },
		"lock":      func() error { return errorOf(b.Lock(ctx, "k", atoll.LockOptions{Wait: 1})) },
		"rows":      func() error { return firstError(b.Rows(ctx, "k", atoll.Range{})) },
		"watch":     func() error { return firstError(b.Watch(ctx, "k")) },
		"log":       func() error { return firstError(b.Log("k").Follow(ctx, 0)) },
		"feed":      func() error { return firstError(b.Changes(ctx, atoll.Feed{Follow: true})) },
	}
}

var troubledGateways = map[string]http.HandlerFunc{
	"silent": func(_ http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		<-r.Context().Done()
	},
	"stalled": func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		w.Header().Set("Content-Type", "text/event-stream")
		http.NewResponseController(w).Flush()
		<-r.Context().Done()
	},
	"busy": func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusServiceUnavailable)
		io.WriteString(w, `{"type": "urn:atoll:busy", "status": 503, "transient": true}`)
	},
}

// checkEveryCall runs all calls at once, and reports those whose error is not as expected.
func checkEveryCall(t *testing.T, calls map[string]func() error, isExpected func(error) bool) {
	var running sync.WaitGroup
	for name, call := range calls {
		running.Go(func() {
			if err := call(); !isExpected(err) {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
	running.Wait()
}

func TestErrorMatchesTheErrorAndTheCauseOfAnEndedContext(t *testing.T) {
	cause := errors.New("shutting down")
	for name, handler := range troubledGateways {
		t.Run(name+" until the deadline", func(t *testing.T) {
			bucket := connect(t, time.Minute, handler).Bucket("b")
			ctx, cancel := context.WithTimeoutCause(t.Context(), 100*time.Millisecond, cause)
			defer cancel()
			checkEveryCall(t, everyCall(ctx, bucket), func(err error) bool {
				return errors.Is(err, context.DeadlineExceeded) && errors.Is(err, cause) &&
					!errors.Is(err, context.Canceled)
			})
		})
		t.Run(name+" until a cancellation", func(t *testing.T) {
			bucket := connect(t, time.Minute, handler).Bucket("b")
			ctx, cancel := context.WithCancelCause(t.Context())
			time.AfterFunc(100*time.Millisecond, func() { cancel(cause) })
			checkEveryCall(t, everyCall(ctx, bucket), func(err error) bool {
				return errors.Is(err, context.Canceled) && errors.Is(err, cause) &&
					!errors.Is(err, context.DeadlineExceeded)
			})
		})
	}
}

func TestTimeoutOfTheClientMatchesNoErrorOfAContext(t *testing.T) {
	bucket := connect(t, 100*time.Millisecond, troubledGateways["silent"]).Bucket("b")
	checkEveryCall(t, everyCall(t.Context(), bucket), func(err error) bool {
		isTimeout := errors.Is(err, atoll.ErrTimeout) || errors.Is(err, atoll.ErrBatch)
		ofContext := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
		return isTimeout && !ofContext
	})
}

func TestReleaseWithAnEndedContextReleasesTheLock(t *testing.T) {
	released := make(chan string, 1)
	client := connect(t, time.Minute, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == "DELETE" {
			released <- r.URL.Query().Get("token")
			w.WriteHeader(http.StatusNoContent)
			return
		}
		io.WriteString(w, `{"schema":"atoll.lock/v1","token":"9","ttl_ms":3600000}`)
	})
	lease, err := client.Bucket("b").Lock(t.Context(), "k", atoll.LockOptions{})
	if err != nil {
		t.Fatal(err)
	}
	lease.Release(lease.Context()) // The release itself ends this context.
	select {
	case token := <-released:
		if token != "9" {
			t.Errorf("the release has the token %q", token)
		}
	case <-time.After(time.Minute):
		t.Error("the lock was not released")
	}
}
