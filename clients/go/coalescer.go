package atoll

// Calls that are ready together are sent as one batch. A batch stays open until no further call is
// ready and it has a connection; no timer delays it. Each caller then waits for its own outcome
// until its own deadline, and can leave without affecting the others.

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// destination is what the calls of a batch have in common.
type destination struct {
	gateway target
	path    string
}

type pendingCall struct {
	encoded []byte
	done    chan outcome
	// hasEnded is true once the call has an outcome or has left.
	hasEnded bool
}

type callBatch struct {
	calls   []*pendingCall
	bytes   int
	waiting int
	isSent  bool
	cancel  context.CancelFunc
}

// coalescer has the open batches of a client. Its mutex also guards their calls.
type coalescer struct {
	mutex sync.Mutex
	open  map[destination]*callBatch
	// inProgress counts the calls that wait for an outcome.
	inProgress atomic.Int32
	// strongContexts has the latest context from each strong bucket, by the path of its batches.
	strongContexts sync.Map
}

var readers = sync.Pool{New: func() any { return bufio.NewReaderSize(nil, 32<<10) }}

// contextLifetime is the time for which a strong context is used. A key may have forgotten an
// older one.
const contextLifetime = time.Second

type receivedContext struct {
	text string
	at   time.Time
}

// strongContext returns the context for an attempt, if the bucket has recently responded as a
// strong one.
func (c *coalescer) strongContext(batchPath string) string {
	path, _, _ := strings.Cut(batchPath, "?")
	stored, _ := c.strongContexts.Load(path)
	if context, isKnown := stored.(receivedContext); isKnown && time.Since(context.at) < contextLifetime {
		return context.text
	}
	return ""
}

// exchangeCall sends a call once, together with the others that are ready.
func (c *Client) exchangeCall(ctx context.Context, to target, r request, deadline time.Time) (response, *Error) {
	encoded, failure := encodeCall(r)
	if failure != nil {
		return response{}, failure
	}
	calls, where := &c.coalescer, destination{to, r.batchPath}
	defer calls.inProgress.Add(-1)
	if calls.inProgress.Add(1) == 1 {
		return c.exchangeLoneCall(ctx, where, encoded, deadline)
	}
	call := &pendingCall{encoded: encoded, done: make(chan outcome, 1)}
	batch := c.join(where, call)
	timer := time.NewTimer(time.Until(deadline))
	defer timer.Stop()
	cause := context.DeadlineExceeded
	select {
	case result := <-call.done:
		return result.response, result.failure
	case <-ctx.Done():
		cause = ctx.Err()
	case <-timer.C:
	}
	calls.mutex.Lock()
	defer calls.mutex.Unlock()
	if call.hasEnded {
		result := <-call.done
		return result.response, result.failure
	}
	call.hasEnded = true
	if batch.waiting--; batch.waiting == 0 {
		calls.close(where, batch)
		batch.cancel()
	}
	if !batch.isSent {
		return response{}, poolTimeout()
	}
	return response{}, networkError(to.url, cause)
}

// exchangeLoneCall saves the goroutine of a batch.
func (c *Client) exchangeLoneCall(
	ctx context.Context, to destination, encoded []byte, deadline time.Time,
) (response, *Error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	if !c.admit(ctx) {
		return response{}, poolTimeout()
	}
	defer c.leave()
	var result outcome
	if failure := c.exchangeBatch(ctx, to, encoded, 1, func(_ uint32, it outcome) { result = it }); failure != nil {
		return response{}, failure
	}
	return result.response, result.failure
}

// join adds a call to the open batch, or to a new one.
func (c *Client) join(to destination, call *pendingCall) *callBatch {
	c.coalescer.mutex.Lock()
	defer c.coalescer.mutex.Unlock()
	batch := c.coalescer.open[to]
	if batch == nil || len(batch.calls) == batchCallsMax || batch.bytes+len(call.encoded) > batchBytesMax {
		ctx, cancel := context.WithCancel(context.Background())
		batch = &callBatch{cancel: cancel}
		c.coalescer.open[to] = batch
		go c.sendBatch(ctx, to, batch)
	}
	batch.calls = append(batch.calls, call)
	batch.bytes += len(call.encoded)
	batch.waiting++
	return batch
}

func (c *coalescer) close(to destination, batch *callBatch) {
	if c.open[to] == batch {
		delete(c.open, to)
	}
}

// gather lets the other goroutines run for as long as they add calls to a batch.
func (c *coalescer) gather(batch *callBatch) {
	for before, size := -1, 0; size != before; {
		runtime.Gosched()
		c.mutex.Lock()
		before, size = size, len(batch.calls)
		c.mutex.Unlock()
	}
}

// seal closes a batch, and returns the calls that have not left.
func (c *coalescer) seal(to destination, batch *callBatch) (calls []*pendingCall, body []byte) {
	c.mutex.Lock()
	c.close(to, batch)
	batch.isSent = true
	var parts [][]byte
	for _, call := range batch.calls {
		if !call.hasEnded {
			calls, parts = append(calls, call), append(parts, call.encoded)
		}
	}
	c.mutex.Unlock()
	return calls, bytes.Join(parts, nil)
}

func (c *coalescer) deliver(batch *callBatch, call *pendingCall, result outcome) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if !call.hasEnded {
		call.hasEnded = true
		call.done <- result
		if batch.waiting--; batch.waiting == 0 {
			// Only the end of the response is missing, for which no caller has a deadline.
			time.AfterFunc(time.Second, batch.cancel)
		}
	}
}

// sendBatch runs until each call has an outcome. The context ends when the last call has left.
func (c *Client) sendBatch(ctx context.Context, to destination, batch *callBatch) {
	defer batch.cancel()
	c.coalescer.gather(batch)
	if !c.admit(ctx) {
		return
	}
	defer c.leave()
	calls, body := c.coalescer.seal(to, batch)
	deliver := func(index uint32, result outcome) { c.coalescer.deliver(batch, calls[index], result) }
	if failure := c.exchangeBatch(ctx, to, body, len(calls), deliver); failure != nil {
		for index := range calls {
			deliver(uint32(index), outcome{failure: new(*failure)})
		}
	}
}

// exchangeBatch sends calls, and returns the failure of those whose outcomes it cannot deliver.
func (c *Client) exchangeBatch(
	ctx context.Context, to destination, body []byte, count int, deliver func(uint32, outcome),
) *Error {
	r := write("POST", to.path, body)
	r.headers = []Option{{"Content-Type", callsMediaType}}
	opened, _, failure := c.openTraced(ctx, to.gateway, r)
	if failure != nil {
		return failure
	}
	if opened.StatusCode != 200 || opened.Header.Get("Content-Type") != callsMediaType {
		text, failure := c.readBody(to.gateway.url, opened)
		if opened.StatusCode == 400 && bytes.Contains(text, []byte("invalid batch")) { // It expects JSON.
			return refused(ErrUpgradeRequired, "%s runs Atoll 0.2 or earlier; upgrade the gateways first", to.gateway.url)
		}
		if failure == nil {
			failure = interpretFailure(opened, text)
		}
		return failure
	}
	defer opened.Body.Close()
	path, _, _ := strings.Cut(to.path, "?")
	if context := opened.Header.Get("Atoll-Strong-Context"); context != "" {
		c.coalescer.strongContexts.Store(path, receivedContext{context, time.Now()})
	} else {
		c.coalescer.strongContexts.Delete(path)
	}
	buffered := readers.Get().(*bufio.Reader)
	buffered.Reset(opened.Body)
	defer readers.Put(buffered)
	reader := outcomeReader{c, to.gateway.url, buffered, map[uint32]*Receipt{}}
	isDelivered := make([]bool, count)
	for range count {
		index, result, err := reader.next()
		if errors.Is(err, errDamaged) || err == nil && (index >= uint32(count) || isDelivered[index]) {
			return &Error{Class: ErrProxy, Effect: Unknown, Transient: true, Detail: errDamaged.Error()}
		} else if err != nil {
			return networkError(to.gateway.url, err)
		}
		isDelivered[index] = true
		deliver(index, result)
	}
	_, _ = io.Copy(io.Discard, buffered) // The connection can then be used again.
	return nil
}
