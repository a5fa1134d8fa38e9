package atoll

// These tests run on the fake clock of synctest, against a gateway on in-memory connections.

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

const (
	deniedDocument  = `{"type":"urn:atoll:test","status":403,"title":"not permitted"}`
	writtenDocument = `{"schema":"atoll.put/v1"}`
)

func limitedDocument(wait time.Duration) string {
	return fmt.Sprintf(`{"type":"urn:atoll:test","status":429,"title":"rate limited",`+
		`"transient":true,"retry_after_ms":%d}`, wait.Milliseconds())
}

// scriptedGateway answers each request, or each call of a batch, with the next document, and then
// denies all others. It sends a document that starts with "data:" as an event stream.
type scriptedGateway struct {
	t         *testing.T
	mutex     sync.Mutex
	documents []string
	arrivals  []time.Time
}

// scripted returns a bucket whose client has a spare gateway, which it must not use.
func scripted(t *testing.T, documents ...string) (*Bucket, *scriptedGateway) {
	gateway := &scriptedGateway{t: t, documents: documents}
	urls := []string{"http://first.invalid", "http://spare.invalid"}
	client, err := New(Config{URLs: urls, Token: "t", DisableDiscovery: true})
	if err != nil {
		t.Fatal(err)
	}
	client.transport.DialContext = func(_ context.Context, _, address string) (net.Conn, error) {
		if address != "first.invalid:80" {
			t.Errorf("the client has failed over to %s", address)
		}
		near, far := net.Pipe()
		go gateway.serve(far)
		return near, nil
	}
	return client.Bucket("b"), gateway
}

func (g *scriptedGateway) next() string {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	g.arrivals = append(g.arrivals, time.Now())
	if len(g.arrivals) > len(g.documents) {
		return deniedDocument
	}
	return g.documents[len(g.arrivals)-1]
}

func (g *scriptedGateway) serve(connection net.Conn) {
	defer connection.Close()
	r, err := http.ReadRequest(bufio.NewReader(connection))
	if err != nil {
		return
	}
	calls, _ := io.ReadAll(r.Body)
	status, mediaType, body := 200, r.Header.Get("Content-Type"), []byte{}
	if mediaType == callsMediaType {
		for index := 0; len(calls) > 0; index++ {
			calls = calls[8+binary.BigEndian.Uint32(calls)+binary.BigEndian.Uint32(calls[4:]):]
			document := g.next()
			for _, number := range []int{index, 0, len(document), 0} {
				body = binary.BigEndian.AppendUint32(body, uint32(number))
			}
			body = append(body, document...)
		}
	} else if body = []byte(g.next()); strings.HasPrefix(string(body), "data:") {
		mediaType = eventStream
	} else if failure := parseProblem(body); failure != nil {
		status = failure.Status
	}
	const format = "HTTP/1.1 %d -\r\nConnection: close\r\nContent-Type: %s\r\nContent-Length: %d\r\n\r\n%s"
	fmt.Fprintf(connection, format, status, mediaType, len(body), body)
}

// expect checks the number of requests, and the least time between the last two.
func (g *scriptedGateway) expect(count int, wait time.Duration) {
	g.t.Helper()
	g.mutex.Lock()
	defer g.mutex.Unlock()
	if len(g.arrivals) != count {
		g.t.Fatalf("%d requests, expected %d", len(g.arrivals), count)
	}
	if waited := g.arrivals[count-1].Sub(g.arrivals[max(count-2, 0)]); waited < wait {
		g.t.Errorf("repeated after %v, expected at least %v", waited, wait)
	}
}

func withoutResult[T any](_ T, err error) error { return err }

func endOf[T any](items iter.Seq2[T, error]) (err error) {
	for _, err = range items {
	}
	return err
}

func expectClass(t *testing.T, err, class error) {
	t.Helper()
	if !errors.Is(err, class) {
		t.Fatalf("the error is %v, expected %v", err, class)
	}
}

var limitedCalls = map[string]func(context.Context, *Bucket) error{
	"get":    func(ctx context.Context, b *Bucket) error { return withoutResult(b.Get(ctx, "k")) },
	"delete": func(ctx context.Context, b *Bucket) error { return withoutResult(b.Delete(ctx, "k")) },
	"batch": func(ctx context.Context, b *Bucket) error {
		return withoutResult(b.Batch(ctx, []Change{Increment("k", 1)}))
	},
	"lock": func(ctx context.Context, b *Bucket) error {
		return withoutResult(b.Lock(ctx, "k", LockOptions{Wait: time.Second}))
	},
	"rows":  func(ctx context.Context, b *Bucket) error { return endOf(b.Rows(ctx, "k", Range{})) },
	"watch": func(ctx context.Context, b *Bucket) error { return endOf(b.Watch(ctx, "k")) },
	"log":   func(ctx context.Context, b *Bucket) error { return endOf(b.Log("k").Follow(ctx, 0)) },
	"feed": func(ctx context.Context, b *Bucket) error {
		return endOf(b.Changes(ctx, Feed{Follow: true}))
	},
}

func runOnFakeClock(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}

func TestCallWaitsForTheRateLimitAndStaysOnItsGateway(t *testing.T) {
	for name, call := range limitedCalls {
		runOnFakeClock(t, name, func(t *testing.T) {
			bucket, gateway := scripted(t, limitedDocument(5*time.Second))
			expectClass(t, call(t.Context(), bucket), ErrPermissionDenied)
			gateway.expect(2, 5*time.Second)
		})
	}
}

func TestCallFailsAtOnceIfTheWaitWouldPassItsDeadline(t *testing.T) {
	for name, call := range limitedCalls {
		for limit, wait := range map[string]time.Duration{"timeout": time.Minute, "context": 5 * time.Second} {
			runOnFakeClock(t, name+"/"+limit, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
				defer cancel()
				if limit == "timeout" {
					ctx = t.Context()
				}
				bucket, gateway := scripted(t, limitedDocument(wait))
				started := time.Now()
				err := call(ctx, bucket)
				expectClass(t, err, ErrRateLimited)
				expectClass(t, err, ErrUnavailable)
				if asError(err).RetryAfter != wait || MaybeApplied(err) || time.Since(started) != 0 {
					t.Errorf("%#v after %v", err, time.Since(started))
				}
				gateway.expect(1, 0)
			})
		}
	}
}

func TestEstablishedFollowerWaitsBeyondTheTimeoutUntilItIsCancelled(t *testing.T) {
	limited := limitedDocument(time.Hour)
	for name, documents := range map[string][]string{
		"watch": {"data: " + limited + "\n\n"},
		"feed":  {`{"schema":"atoll.changes/v1","caught_up":true}`, limited},
	} {
		runOnFakeClock(t, name, func(t *testing.T) {
			bucket, gateway := scripted(t, documents...)
			expectClass(t, limitedCalls[name](t.Context(), bucket), ErrPermissionDenied)
			gateway.expect(len(documents)+1, time.Hour)

			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(time.Minute, cancel)
			bucket, gateway = scripted(t, documents...)
			expectClass(t, limitedCalls[name](ctx, bucket), context.Canceled)
			gateway.expect(len(documents), 0)
		})
	}
}

func TestUnsentWritesOfABatchFailWithTheRateLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bucket, gateway := scripted(t, writtenDocument, limitedDocument(time.Minute))
		_, err := bucket.Batch(t.Context(), []Change{Delete("a"), Delete("b"), Delete("a")})
		expectClass(t, err, ErrBatch)
		gateway.expect(2, 0)
		if unsent := asError(err).Failures[2]; unsent.Class != ErrRateLimited || unsent.RetryAfter != time.Minute {
			t.Errorf("%#v", unsent)
		}
		time.Sleep(time.Minute) // The timers of the batch end.
	})
}

func TestLeaseIsLostWithoutAnotherRenewalIfTheWaitIsTooLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		granted := `{"schema":"atoll.lock/v1","token":1,"ttl_ms":15000}`
		bucket, gateway := scripted(t, granted, limitedDocument(time.Minute))
		lease, err := bucket.Lock(t.Context(), "k", LockOptions{})
		if err != nil {
			t.Fatal(err)
		}
		<-lease.Context().Done()
		expectClass(t, context.Cause(lease.Context()), ErrLockLost)
		gateway.expect(2, 0)
	})
}

func TestRateLimitedDiscoveryIsNotRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bucket, gateway := scripted(t, limitedDocument(time.Minute))
		bucket.client.config.DisableDiscovery = false
		expectClass(t, limitedCalls["get"](t.Context(), bucket), ErrPermissionDenied)
		gateway.expect(2, 0)
	})
}

func TestExceededQuotaIsNoConflictAndIsNotRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		exceeded := `{"type":"urn:atoll:test","status":409,"title":"quota exceeded"}`
		bucket, gateway := scripted(t, `{"schema":"atoll.get/v1","kind":"lww","context":"c"}`, exceeded)
		_, err := bucket.Modify(t.Context(), "k", func([][]byte) ([]byte, error) { return []byte("v"), nil })
		if !errors.Is(err, ErrQuotaExceeded) || errors.Is(err, ErrConflict) {
			t.Error(err)
		}
		gateway.expect(2, 0)
	})
}
