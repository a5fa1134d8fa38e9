package atoll

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"
	"strings"
	"sync/atomic"
	"time"
	"uuid"
)

// request is a request to a gateway, and what the client must know in order to repeat it.
type request struct {
	method, path string
	// body is nil, raw bytes, or a value to send as JSON.
	body    any
	headers []Option
	isWrite bool
	// isUnrepeatable forbids another attempt once the request may have been applied.
	isUnrepeatable bool
	// isUnpooled exempts the request from MaxConnections, so that it never queues behind others.
	isUnpooled bool
	// wait is the time for which the gateway may hold the request on purpose.
	wait time.Duration
	// invalid is the reason why the request must not be sent, if an argument is invalid.
	invalid string
	// batchPath makes the request a call in a batch with this path. path is then relative to the
	// bucket.
	batchPath string
	// hasCallersID is true if other calls may repeat the operation ID, which must then be recorded.
	hasCallersID bool
	// attempt makes a call an attempt to write a strong key, and is the context that precedes it.
	attempt string
	// maybeApplied is true if the request has failed before, and may have been applied.
	maybeApplied bool
}

func (r request) encodedBody() ([]byte, *Error) {
	if content, isRaw := r.body.([]byte); isRaw || r.body == nil {
		return content, nil
	}
	encoded, err := json.Marshal(r.body)
	if err != nil {
		return nil, refused(ErrInvalidRequest, "%v", err)
	}
	return encoded, nil
}

func (r request) checkHeaders() *Error {
	for _, option := range r.headers {
		if strings.ContainsFunc(option.value, func(r rune) bool { return r < ' ' || r > '~' }) {
			return refused(ErrInvalidRequest, "%s must be printable ASCII", option.name)
		}
	}
	return nil
}

// check returns the error of a request that must not be sent.
func (r request) check(ctx context.Context) *Error {
	if r.invalid != "" {
		return refused(ErrInvalidRequest, "%s", r.invalid)
	}
	if ctx.Err() != nil {
		failure := networkError("the request was not sent", ctx.Err())
		failure.Effect = NotApplied
		return failure.within(ctx)
	}
	return nil
}

func get(path string) request { return request{method: "GET", path: path} }

func write(method, path string, body any) request {
	return request{method: method, path: path, body: body, isWrite: true}
}

type response struct {
	gateway string
	header  http.Header
	body    []byte
	// read replaces body if a call has read values of bytes.
	read *valueDocument
}

// call sends a request with retries, and decodes its response.
func call[T any](ctx context.Context, c *Client, r request) (T, error) {
	document, _, err := callWithHeaders[T](ctx, c, r)
	return document, err
}

func callWithHeaders[T any](ctx context.Context, c *Client, r request) (document T, _ response, _ error) {
	result, failure := c.send(ctx, r)
	if failure != nil {
		return document, result, failure
	}
	return document, result, decode(result.body, &document, r.isWrite)
}

// callKey is like callWithHeaders, for a call that reads or writes a key.
func callKey(ctx context.Context, c *Client, r request) (*writeDocument, response, error) {
	isID := func(header Option) bool { return header.name == "Idempotency-Key" }
	if !r.hasCallersID && slices.ContainsFunc(r.headers, isID) {
		r.attempt = c.coalescer.strongContext(r.batchPath)
	}
	document := &writeDocument{}
	result, failure := c.send(ctx, r)
	switch {
	case failure != nil:
		return document, result, failure
	case result.read != nil:
		document.valueDocument = *result.read
		return document, result, nil
	}
	return document, result, decode(result.body, document, r.isWrite)
}

// send sends a request, and repeats it after transient errors for as long as that is safe.
func (c *Client) send(ctx context.Context, r request) (response, *Error) {
	deadline := c.deadline(ctx, r.wait)
	patience := min(c.config.AttemptTimeout, (time.Until(deadline)-r.wait)/3)
	earlier := ""
	for delay := (backoff{deadline: deadline}); ; {
		result, failure := c.attempt(ctx, r, deadline, patience)
		if failure == nil {
			return result, nil
		}
		// A strong write with an operation ID repeats these outcomes for every attempt.
		isFinal := slices.Contains([]error{ErrConditionFailed, ErrNotANumber, ErrStaleToken}, failure.Class)
		if r.maybeApplied && !isFinal {
			failure.Effect = Unknown
		}
		r.maybeApplied = failure.Effect != NotApplied
		isContextOld := failure.Title == "outcome forgotten" || strings.HasPrefix(failure.Title, "context")
		if r.attempt != "" && isContextOld && !r.maybeApplied {
			r.attempt = "" // The idempotency key alone needs no context.
			continue
		}
		switch failure.Class {
		case ErrUnavailable, ErrRateLimited:
			earlier = "; an earlier attempt failed with: " + failure.Detail
		case ErrTimeout:
			failure.Detail += earlier
			patience *= 2
		}
		if !failure.Transient || r.maybeApplied && r.isUnrepeatable || !delay.sleep(ctx, failure) {
			return result, failure
		}
	}
}

func decode(body []byte, document any, isWrite bool) error {
	err := json.Unmarshal(body, document)
	if err == nil || len(body) == 0 {
		return nil
	}
	failure := refused(ErrProxy, "cannot decode the response: %v", err)
	if isWrite {
		failure.Effect = Unknown
	}
	return failure
}

// deadline returns the time at which a call gives up.
func (c *Client) deadline(ctx context.Context, wait time.Duration) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return deadline
	}
	return time.Now().Add(c.config.Timeout + wait)
}

// backoff yields exponentially growing delays with jitter. A zero deadline means none.
type backoff struct {
	deadline time.Time
	next     time.Duration
}

// sleep waits before the next attempt. It returns false if too little time is left for one, or if
// the context ends, whose error failure then matches. If the time is that of the context, it waits
// for its end, so that the caller can recognize its own deadline. After a rate limit, it returns at
// once instead.
func (b *backoff) sleep(ctx context.Context, failure *Error) bool {
	b.next = min(max(2*b.next, 10*time.Millisecond), time.Second)
	delay := b.next/2 + rand.N(b.next/2)
	if failure.Class == ErrRateLimited {
		// The delay is added to the required wait, so that limited calls do not return together.
		if !b.hasTimeFor(ctx, failure.RetryAfter+2*delay) {
			return false
		}
		return sleepFor(ctx, failure.RetryAfter+delay, failure)
	}
	isLast := !b.deadline.IsZero() && time.Until(b.deadline) < 2*delay
	if deadline, ok := ctx.Deadline(); isLast && ok && !deadline.After(b.deadline) {
		delay = time.Until(deadline)
	} else if isLast {
		delay = 0
	}
	return sleepFor(ctx, delay, failure) && !isLast
}

// hasTimeFor reports whether a wait ends before both the deadline and that of the context.
func (b *backoff) hasTimeFor(ctx context.Context, wait time.Duration) bool {
	end := time.Now().Add(wait)
	if deadline, ok := ctx.Deadline(); ok && end.After(deadline) {
		return false
	}
	return b.deadline.IsZero() || !end.After(b.deadline)
}

// sleepFor waits, and returns false if the context ends, whose error failure then matches.
func sleepFor(ctx context.Context, delay time.Duration, failure *Error) bool {
	select {
	case <-time.After(delay):
	case <-ctx.Done():
	}
	return failure.within(ctx).ended == nil
}

// attempt sends a request once. If it can be repeated elsewhere, it is limited to patience.
func (c *Client) attempt(
	ctx context.Context, r request, deadline time.Time, patience time.Duration,
) (response, *Error) {
	if failure := r.check(ctx); failure != nil {
		return response{}, failure
	}
	c.discover(ctx, deadline)
	to := c.gateways.choose()
	limit := time.Now().Add(max(patience, time.Millisecond) + r.wait)
	if to.hasAlternative && !r.isUnrepeatable && limit.Before(deadline) {
		deadline = limit
	}
	exchange := c.exchangePooled
	if r.batchPath != "" {
		exchange = c.exchangeCall
	} else if r.isUnpooled {
		exchange = c.exchange
	}
	result, failure := exchange(ctx, to, r, deadline)
	if failure != nil {
		c.blame(ctx, to.url, failure.within(ctx))
		if !r.isWrite {
			failure.Effect = NotApplied
		}
	}
	return result, failure
}

func (c *Client) exchangePooled(ctx context.Context, to target, r request, deadline time.Time) (response, *Error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	if !c.admit(ctx) {
		return response{}, poolTimeout()
	}
	defer c.leave()
	return c.exchange(ctx, to, r, deadline)
}

// admit waits until fewer than MaxConnections requests are in progress, or the context ends.
func (c *Client) admit(ctx context.Context) bool {
	select {
	case c.permits <- struct{}{}:
		return true
	default:
	}
	select {
	case c.permits <- struct{}{}:
		return true
	case <-ctx.Done():
		return false
	}
}

// leave ends what a successful admit has begun.
func (c *Client) leave() { <-c.permits }

const poolTimeoutDetail = "all connections are busy; raise MaxConnections"

func poolTimeout() *Error {
	return &Error{Class: ErrTimeout, Effect: NotApplied, Transient: true, Detail: poolTimeoutDetail}
}

// blame moves on to another gateway if this one may have caused the failure.
func (c *Client) blame(ctx context.Context, url string, failure *Error) {
	isMisconfigured := failure.Class == ErrTLS || failure.Class == ErrProxy || failure.Title == "foreign host"
	if isMisconfigured && !c.gateways.isSeed(url) {
		failure.Transient = true
	}
	isInnocent := failure.Class == ErrConflict || failure.Class == ErrRateLimited ||
		failure.Detail == poolTimeoutDetail
	if failure.Transient && !isInnocent && !errors.Is(ctx.Err(), context.Canceled) {
		c.gateways.fail(url)
	}
}

// discover refreshes the list of gateways if that is due. Other requests do not wait for it.
func (c *Client) discover(ctx context.Context, deadline time.Time) {
	for i := 0; i < len(c.config.URLs) && !c.config.DisableDiscovery; i++ {
		source, isDue := c.gateways.beginDiscovery(i > 0)
		if !isDue {
			return
		}
		limit := time.Now().Add(min(c.config.AttemptTimeout, time.Until(deadline)/3))
		result, failure := c.exchange(ctx, target{url: source}, get("/v1/gateways"), limit)
		var list gatewayList
		if failure != nil && failure.Class == ErrRateLimited {
			return
		} else if failure != nil {
			c.blame(ctx, source, failure)
		} else if decode(result.body, &list, false) == nil {
			c.gateways.learn(source, list)
			return
		}
	}
}

func (c *Client) exchange(ctx context.Context, to target, r request, deadline time.Time) (response, *Error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	opened, isRepeated, failure := c.openTraced(ctx, to, r)
	if failure != nil {
		return response{}, failure
	}
	body, failure := c.readBody(to.url, opened)
	if failure == nil {
		failure = interpret(opened, body)
	}
	if failure != nil && isRepeated && failure.Class != ErrConditionFailed {
		failure.Effect = Unknown
	}
	return response{gateway: to.url, header: opened.Header, body: body}, failure
}

// openTraced is like open, and follows the connections of a write. Without one, the write was not
// applied. With several, the transport has repeated it by itself.
func (c *Client) openTraced(
	ctx context.Context, to target, r request,
) (_ *http.Response, isRepeated bool, _ *Error) {
	var connections atomic.Int32
	if r.isWrite {
		count := func(httptrace.GotConnInfo) { connections.Add(1) }
		ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: count})
	}
	opened, failure := c.open(ctx, to, r, "application/json")
	if failure != nil && connections.Load() == 0 {
		failure.Effect = NotApplied
	}
	return opened, connections.Load() > 1, failure
}

// open sends a request and waits for the headers of the response.
func (c *Client) open(ctx context.Context, to target, r request, accept string) (*http.Response, *Error) {
	header := http.Header{"Authorization": c.authorization, "Accept": {accept}}
	content, failure := r.encodedBody()
	if failure == nil {
		failure = r.checkHeaders()
	}
	if failure != nil {
		return nil, failure
	}
	var body io.Reader
	if r.body != nil {
		body = bytes.NewReader(content)
		if _, isRaw := r.body.([]byte); !isRaw {
			header["Content-Type"] = []string{"application/json"}
		}
	}
	for _, option := range r.headers {
		header.Set(option.name, option.value)
	}
	url := to.url + r.path
	if _, query, hasQuery := strings.Cut(r.path, "?"); to.datacenter != "" {
		if !hasQuery {
			url += "?datacenter=" + to.datacenter
		} else if !strings.Contains("&"+query, "&datacenter=") {
			url += "&datacenter=" + to.datacenter
		}
	}
	prepared, err := http.NewRequestWithContext(ctx, r.method, url, body)
	if err != nil {
		return nil, refused(ErrInvalidRequest, "%v", err)
	}
	prepared.Header = header
	opened, err := c.transport.RoundTrip(prepared)
	if err != nil {
		return nil, networkError(to.url, err)
	}
	return opened, nil
}

// readBody returns the whole body, and closes it.
func (c *Client) readBody(url string, opened *http.Response) ([]byte, *Error) {
	defer opened.Body.Close()
	limit := int64(c.config.MaxResponseBytes)
	body := bytes.NewBuffer(make([]byte, 0, min(max(opened.ContentLength, 0), 1<<20)+bytes.MinRead))
	if _, err := body.ReadFrom(io.LimitReader(opened.Body, limit+1)); err != nil {
		return nil, networkError(url, err)
	}
	if int64(body.Len()) > limit {
		return nil, c.tooLarge()
	}
	return body.Bytes(), nil
}

func (c *Client) tooLarge() *Error {
	detail := fmt.Sprintf("it exceeds MaxResponseBytes (%d)", c.config.MaxResponseBytes)
	return &Error{Class: ErrResponseTooLarge, Effect: Unknown, Detail: detail}
}

func networkError(url string, err error) *Error {
	failure := &Error{Class: ErrConnection, Effect: Unknown, Transient: true}
	// The contexts of attempts are internal. [Error.within] adds the error of the caller's.
	if !errors.Is(err, context.Canceled) && !errors.Is(err, context.DeadlineExceeded) {
		failure.cause = err
	}
	failure.Detail = fmt.Sprintf("%s: %v", url, err)
	var (
		untrusted *tls.CertificateVerificationError
		notTLS    tls.RecordHeaderError
		network   net.Error
	)
	switch {
	case errors.As(err, &untrusted) || errors.As(err, &notTLS):
		failure.Class, failure.Transient = ErrTLS, false
	case errors.As(err, &network) && network.Timeout():
		failure.Class = ErrTimeout
	}
	return failure
}

// proxyRejections are the statuses with which a proxy rejects a request instead of forwarding it.
var proxyRejections = []int{401, 403, 404, 405, 407, 411, 413, 414, 429, 431}

// interpret returns nil for a successful response of a gateway.
func interpret(opened *http.Response, body []byte) *Error {
	isSuccess := opened.StatusCode >= 200 && opened.StatusCode < 300
	if opened.StatusCode == http.StatusNoContent || isSuccess && isComplete(body) && hasSchema(body) {
		return nil
	}
	return interpretFailure(opened, body)
}

func isComplete(document []byte) bool { return bytes.HasSuffix(bytes.TrimSpace(document), []byte("}")) }

// interpretFailure returns the error for a response that is not the expected result.
func interpretFailure(opened *http.Response, body []byte) *Error {
	if failure := parseProblem(body); failure != nil {
		return failure
	}
	status := opened.StatusCode
	isDamaged := status >= 200 && status < 300 && !isComplete(body) && (len(body) == 0 || body[0] == '{')
	failure := &Error{Class: ErrProxy, Effect: Unknown, Status: status}
	failure.Transient = isDamaged || status == 408 || status == 429 || status >= 502
	failure.Detail = fmt.Sprintf("check the URL and any proxy: %s, %.200q", opened.Status, body)
	if slices.Contains(proxyRejections, status) {
		failure.Effect = NotApplied
	}
	return failure
}

// hasSchema reports whether a document is a result of a gateway.
func hasSchema(document []byte) bool {
	if bytes.HasPrefix(document, []byte(`{"schema":"atoll.`)) {
		return true
	}
	var result struct{ Schema string }
	return json.Unmarshal(document, &result) == nil && strings.HasPrefix(result.Schema, "atoll.")
}

// parseProblem returns nil unless the document is an error of a gateway.
func parseProblem(document []byte) *Error {
	var parsed problem
	if json.Unmarshal(document, &parsed) != nil || !strings.HasPrefix(parsed.Type, "urn:atoll:") {
		return nil
	}
	return parsed.toError()
}

// newOperationID returns the ID for the attempts of one call. An [IdempotencyKey] overrides it.
func newOperationID() Option {
	return Option{"operation-id", uuid.NewV4().String()}
}
