package atoll

import (
	"context"
	"iter"
	"strconv"
	"time"
)

const (
	rowsPerPage = 1000
	// The times for which the gateway may scan before it responds.
	rowScanTime = 2 * time.Second
	keyScanTime = 5 * time.Second
)

// Range selects rows of a key. Its zero value selects all rows in ascending order.
type Range struct {
	// From is the lower bound, inclusive, and To the upper bound, exclusive, in both directions. An
	// empty bound is none.
	From, To string
	// Prefix selects the sort keys with this prefix, instead of bounds.
	Prefix  string
	Reverse bool
	// Limit is the maximum number of rows. Zero means all, or 100 for a single page.
	Limit    int
	KeysOnly bool
	// ByValue applies the bounds and the order to the bucket's indexed value.
	ByValue bool
	// Snapshot reads at most one page of a strong bucket, as it was at one instant.
	Snapshot bool
	// Page is the Next of the previous page of the same range.
	Page string
	// All confirms that [Bucket.DeleteRange] is meant to delete all rows.
	All bool
}

func (r Range) options() (selected []Option) {
	for _, option := range []Option{{"from", r.From}, {"to", r.To}, {"prefix", r.Prefix}, {"page", r.Page}} {
		if option.value != "" {
			selected = append(selected, option)
		}
	}
	for option, isSet := range map[Option]bool{
		{"reverse", "true"}: r.Reverse, {"keys-only", "true"}: r.KeysOnly, {"by", "value"}: r.ByValue,
		{"snapshot", "true"}: r.Snapshot, {"all", "true"}: r.All,
		{"limit", strconv.Itoa(r.Limit)}: r.Limit != 0,
	} {
		if isSet {
			selected = append(selected, option)
		}
	}
	return selected
}

// Row is a row of a sorted bucket, or an element of a set.
type Row struct {
	Sort string
	Value
}

// RowPage is a page of a range. It can be short or empty; the range has ended only if Next is empty.
type RowPage struct {
	Rows    []Row
	Next    string
	Receipt Receipt
}

type rowsDocument struct {
	Rows           []valueDocument
	Count, Deleted int64
	Next           string
	LeftOut        map[string]int64 `json:"left_out"`
	Receipt        Receipt
}

// Rows yields the selected rows of a key, or the elements of a set, and reads as many pages as
// necessary. The result is not a snapshot. The iteration ends after an error.
func (b *Bucket) Rows(ctx context.Context, key string, selection Range, options ...Option) iter.Seq2[Row, error] {
	read := func(token string, limit int) ([]Row, string, error) {
		next := selection
		next.Page, next.Limit = token, limit
		page, err := b.Page(ctx, key, next, options...)
		return page.Rows, page.Next, err
	}
	return iteratePages(read, selection.Page, selection.Limit)
}

// iteratePages yields up to limit rows, or all if that is zero, starting at the page token first.
func iteratePages[T any](
	read func(token string, limit int) (rows []T, next string, _ error), first string, limit int,
) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		for token, remaining := first, limit; ; {
			size := rowsPerPage
			if limit != 0 {
				size = min(remaining, rowsPerPage)
			}
			rows, next, err := read(token, size)
			if err != nil {
				yield(*new(T), err)
				return
			}
			for _, row := range rows {
				if !yield(row, nil) {
					return
				}
			}
			token, remaining = next, remaining-len(rows)
			if token == "" || limit != 0 && remaining == 0 {
				return
			}
		}
	}
}

// Page reads one page of at most 1,000 rows.
func (b *Bucket) Page(ctx context.Context, key string, selection Range, options ...Option) (RowPage, error) {
	document, err := b.sendRange(ctx, get(""), key, selection, b.parameters(rangeOptions, options))
	page := RowPage{Next: document.Next, Receipt: document.Receipt}
	for _, row := range document.Rows {
		value := row.value(document.Receipt, row.listedOrigin(b.name, key))
		page.Rows = append(page.Rows, Row{string(row.SortBase64), value})
	}
	return page, err
}

// CountRows counts the selected rows, regardless of the limit. It scans the whole range.
func (b *Bucket) CountRows(ctx context.Context, key string, selection Range, options ...Option) (Count, error) {
	all := b.parameters(rangeOptions, options).with(Option{"count", "true"})
	selection.Limit = 0
	return b.addPages(ctx, get(""), key, selection, all)
}

// DeleteRange deletes the selected rows, not atomically. The count is too low if a response was
// lost.
func (b *Bucket) DeleteRange(ctx context.Context, key string, selection Range, options ...Option) (Count, error) {
	return b.addPages(ctx, write("DELETE", "", nil), key, selection, b.parameters(deleteOptions, options))
}

// BatchRows changes up to 1,000 distinct rows of a key with one request, not atomically. The name
// of each change is a sort key.
func (b *Bucket) BatchRows(ctx context.Context, key string, changes []Change, options ...Option) (Written, error) {
	if err := b.refuseSession(); err != nil {
		return Written{}, err
	}
	entries, hasIncrements := make([]operation, len(changes)), false
	for i, change := range changes {
		origin := originOf(b.name, key, &change.name)
		encoded, failure := change.encode("sort", origin, []string{"previous"})
		if failure != nil {
			return Written{}, failure
		}
		entries[i] = encoded.fields
		hasIncrements = hasIncrements || change.operation.onlyIncrements() != nil
	}
	all := b.parameters(changeOptions, options, "idempotency-key").with(keyOption(key))
	if !hasIncrements {
		all = parameters{newOperationID()}.with(all...)
	}
	r := write("POST", b.path("rows/"), operation{"change": entries})
	_, hasID := all.find("idempotency-key")
	r.isUnrepeatable = hasIncrements && !hasID
	document, err := call[struct{ Receipt Receipt }](ctx, b.client, all.applyTo(r))
	return Written{Receipt: document.Receipt}, err
}

// Keys yields the keys that start with prefix, in unspecified order. This is a full scan.
func (b *Bucket) Keys(ctx context.Context, prefix string, options ...Option) iter.Seq2[string, error] {
	return func(yield func(string, error) bool) {
		for token := ""; ; {
			page, err := b.KeyPage(ctx, prefix, token, options...)
			if err != nil {
				yield("", err)
				return
			}
			for _, key := range page.Keys {
				if !yield(key, nil) {
					return
				}
			}
			if token = page.Next; token == "" {
				return
			}
		}
	}
}

// KeyPage is a page of a listing. It can be empty; the listing has ended only if Next is empty.
type KeyPage struct {
	Keys    []string
	Next    string
	Receipt Receipt
}

// KeyPage reads up to 1,000 keys that start with prefix. The token is empty for the first page, and
// otherwise the Next of the previous one.
func (b *Bucket) KeyPage(ctx context.Context, prefix, token string, options ...Option) (KeyPage, error) {
	all := b.parameters(extend(quorumOptions, "max-staleness"), options).with(Option{"prefix", prefix})
	if token != "" {
		all = all.with(Option{"page", token})
	}
	document, err := call[struct {
		Keys    []bytesDocument
		Next    string
		Receipt Receipt
	}](ctx, b.client, all.applyTo(request{method: "GET", path: b.path("keys"), wait: keyScanTime}))
	page := KeyPage{Next: document.Next, Receipt: document.Receipt}
	for _, key := range document.Keys {
		page.Keys = append(page.Keys, string(key.Base64))
	}
	return page, err
}

func (b *Bucket) addPages(
	ctx context.Context, r request, key string, selection Range, options parameters,
) (total Count, _ error) {
	for {
		page, err := b.sendRange(ctx, r, key, selection, options)
		if err != nil {
			if r.isWrite && total.Count > 0 {
				asError(err).Effect = Unknown
			}
			return total, err
		}
		if weakest := total.Receipt.Guarantee; weakest != Eventual && weakest != Downgraded {
			total.Receipt = page.Receipt
		}
		total.Count += page.Count + page.Deleted
		if selection.Page = page.Next; page.Next == "" {
			return total, nil
		}
	}
}

func (b *Bucket) sendRange(
	ctx context.Context, r request, key string, selection Range, options parameters,
) (rowsDocument, error) {
	if err := b.refuseSession(); err != nil {
		return rowsDocument{}, err
	}
	r.path, r.wait = b.path("rows/"), rowScanTime
	return call[rowsDocument](ctx, b.client, options.with(selection.options()...).with(keyOption(key)).applyTo(r))
}
