package atoll

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"
)

// Effect states whether a failed write was applied.
type Effect string

const (
	// NotApplied means that no replica has stored the write, and none will.
	NotApplied Effect = "not applied"
	// Applied means that the write has too few copies, but will spread to the other replicas.
	Applied Effect = "applied"
	// Unknown means that the write may have been applied, or may be applied later.
	Unknown Effect = "unknown"
)

// The classes of errors, for [errors.Is]. An [*Error] belongs to one of them.
var (
	ErrConnection       = errors.New("no complete response")
	ErrTimeout          = errors.New("timeout")
	ErrTLS              = errors.New("TLS handshake failed")
	ErrProxy            = errors.New("response is not from a gateway")
	ErrResponseTooLarge = errors.New("response too large")
	ErrUnavailable      = errors.New("unavailable")
	ErrAuthentication   = errors.New("invalid token")
	ErrPermissionDenied = errors.New("permission denied")
	ErrInvalidRequest   = errors.New("invalid request")
	ErrTooLarge         = errors.New("value too large")
	ErrWrongKind        = errors.New("wrong kind of bucket")
	ErrBucketNotFound   = errors.New("bucket not found")
	ErrBucketExists     = errors.New("a different bucket exists")
	ErrIndexNotFound    = errors.New("index not found")
	ErrUpgradeRequired  = errors.New("upgrade required")
	ErrConflict         = errors.New("conflict")
	ErrConditionFailed  = errors.New("condition not met")
	ErrNotANumber       = errors.New("not a number")
	ErrStaleToken       = errors.New("fencing token too old")
	ErrSiblings         = errors.New("several concurrent values")
	ErrLockHeld         = errors.New("lock held")
	ErrLockLost         = errors.New("lock lost")
	ErrPositionLost     = errors.New("position lost")
	ErrPositionTrimmed  = errors.New("position trimmed")
	ErrBatch            = errors.New("some writes of a batch failed")
	ErrInternal         = errors.New("internal error")

	// ErrRateLimited means that the token has used up its rate limit, and that the wait would pass
	// the call's deadline. It also matches [ErrUnavailable].
	ErrRateLimited = fmt.Errorf("%w: rate limited", ErrUnavailable)
	// ErrQuotaExceeded means that the bucket is above its size limit. Deletes still succeed.
	ErrQuotaExceeded = errors.New("quota exceeded")
)

// Error is a failed request. It also wraps the error and the cause of the call's context if that
// has ended, and otherwise matches neither [context.Canceled] nor [context.DeadlineExceeded].
type Error struct {
	// Class is one of the Err variables.
	Class error
	// Effect covers all attempts of a write. It is NotApplied for a read.
	Effect Effect
	// Transient is true if the cause may go away without any change by the caller.
	Transient bool
	// RetryAfter is the time to wait before the next request, if the class is [ErrRateLimited].
	RetryAfter time.Duration
	// Detail describes the error for people.
	Detail string
	// Status, Title and Code are those of the gateway's response, if there was one.
	Status int
	Title  string
	Code   int
	// Entry is the entry of a transaction or a snapshot that has failed.
	Entry *FailedEntry
	// Holder is the client that holds a lock or is next in its queue.
	Holder string
	// Receipt shows how far a failed request got.
	Receipt *Receipt
	// Failures has the error of each failed write of a batch, by its position.
	Failures map[int]*Error

	cause error
	// ended has the error and the cause of the call's context.
	ended []error
}

// FailedEntry identifies the entry of a transaction or a snapshot that has failed.
type FailedEntry struct {
	// Index is the entry's position, from 0.
	Index  int
	Bucket string
	// Key and Sort are escaped for display if they are not plain text.
	Key, Sort string
	// Revision is the key's current revision, if its condition is not met.
	Revision uint64
}

func (e *Error) Error() string {
	text := fmt.Sprintf("atoll: %v: %s", e.Class, e.Detail)
	if e.Title != "" {
		text = fmt.Sprintf("atoll: %s: %s", e.Title, e.Detail)
	}
	if e.Effect != NotApplied {
		text += fmt.Sprintf(" (effect: %s)", e.Effect)
	}
	return text
}

// Unwrap returns the class and the underlying error.
func (e *Error) Unwrap() []error {
	wrapped := append([]error{e.Class}, e.ended...)
	if e.cause != nil {
		wrapped = append(wrapped, e.cause)
	}
	return wrapped
}

// within makes the error match that of the caller's context, if the context has ended.
func (e *Error) within(ctx context.Context) *Error {
	if deadline, ok := ctx.Deadline(); ok && !time.Now().Before(deadline) && ctx.Done() != nil {
		<-ctx.Done() // The timer of an attempt can fire before that of the context.
	}
	if ctx.Err() != nil {
		e.ended = []error{ctx.Err(), context.Cause(ctx)}
	}
	return e
}

// MaybeApplied reports whether a write has taken effect, or may still do so, despite err.
func MaybeApplied(err error) bool {
	failure, ok := errors.AsType[*Error](err)
	return ok && failure.Effect != NotApplied
}

func refused(class error, format string, arguments ...any) *Error {
	return &Error{Class: class, Effect: NotApplied, Detail: fmt.Sprintf(format, arguments...)}
}

// asError returns the [*Error] that every failed request returns.
func asError(err error) *Error {
	failure, _ := errors.AsType[*Error](err)
	return failure
}

func hasTitle(err error, title string) bool { return err != nil && asError(err).Title == title }

// problem is an error response (RFC 9457).
type problem struct {
	Type, Title, Detail, Holder string
	Status, Code                int
	Transient                   bool
	RetryAfterMs                int64 `json:"retry_after_ms"`
	Effect                      Effect
	Receipt                     *Receipt
	Entry                       *struct {
		Index             int
		Bucket, Key, Sort string
		Revision          unsigned
	}
}

var classByTitle = map[string]error{
	"bucket dropped":     ErrBucketNotFound,
	"bucket exists":      ErrBucketExists,
	"lock held":          ErrLockHeld,
	"lock lost":          ErrLockLost,
	"no compare-and-set": ErrWrongKind,
	"not a number":       ErrNotANumber,
	"position lost":      ErrPositionLost,
	"position trimmed":   ErrPositionTrimmed,
	"quota exceeded":     ErrQuotaExceeded,
	"rate limited":       ErrRateLimited,
	"token too old":      ErrStaleToken,
	"unknown bucket":     ErrBucketNotFound,
	"unknown index":      ErrIndexNotFound,
	"upgrade required":   ErrUpgradeRequired,
	"wrong kind":         ErrWrongKind,
	"wrong value kind":   ErrWrongKind,
}

func (p *problem) class() error {
	if class, ok := classByTitle[p.Title]; ok {
		return class
	}
	switch p.Status {
	case 400, 404, 405, 415, 422:
		return ErrInvalidRequest
	case 401:
		return ErrAuthentication
	case 403:
		return ErrPermissionDenied
	case 409:
		return ErrConflict
	case 412:
		return ErrConditionFailed
	case 413:
		return ErrTooLarge
	case 408, 429, 502, 503, 504:
		return ErrUnavailable
	}
	return ErrInternal
}

func (p *problem) toError() *Error {
	failure := &Error{
		Class: p.class(), Effect: p.Effect, Transient: p.Transient, Detail: p.Detail,
		Status: p.Status, Title: p.Title, Code: p.Code, Holder: p.Holder, Receipt: p.Receipt,
	}
	if p.Effect == "" {
		failure.Effect = NotApplied
	}
	if failure.Class == ErrRateLimited {
		failure.RetryAfter = time.Duration(max(p.RetryAfterMs, 0)) * time.Millisecond
	}
	if e := p.Entry; e != nil {
		failure.Entry = &FailedEntry{e.Index, e.Bucket, e.Key, e.Sort, uint64(e.Revision)}
	}
	return failure
}

// unsigned and signed decode integers, which the gateway quotes if they exceed 53 bits.
type (
	unsigned uint64
	signed   int64
)

func (u *unsigned) UnmarshalJSON(text []byte) error {
	number, err := strconv.ParseUint(unquoted(text), 10, 64)
	*u = unsigned(number)
	return err
}

func (s *signed) UnmarshalJSON(text []byte) error {
	number, err := strconv.ParseInt(unquoted(text), 10, 64)
	*s = signed(number)
	return err
}

func unquoted(text []byte) string {
	if len(text) >= 2 && text[0] == '"' {
		text = text[1 : len(text)-1]
	}
	return string(text)
}
