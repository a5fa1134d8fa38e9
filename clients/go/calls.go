package atoll

// The binary format of a batch of calls, which docs/develop/http.md specifies.

import (
	"bufio"
	"encoding/binary"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"
)

const (
	callsMediaType = "application/vnd.atoll.calls"
	batchCallsMax  = 256
	// nginx accepts request bodies of up to 1 MiB by default.
	batchBytesMax = 900_000
	heartbeat     = ' '
)

var errDamaged = errors.New("the response to a batch is damaged")

// encodeCall returns a request as a part of a batch.
func encodeCall(r request) ([]byte, *Error) {
	body, failure := r.encodedBody()
	if failure == nil {
		failure = r.checkHeaders()
	}
	if failure != nil {
		return nil, failure
	}
	encoded := make([]byte, 8, 192+len(r.path)+len(body))
	appendAll := func(parts ...string) {
		for _, part := range parts {
			encoded = append(encoded, part...)
		}
	}
	appendAll(r.method, " ", r.path)
	for _, header := range r.headers {
		appendAll("\n", header.name, ": ", header.value)
	}
	if r.attempt != "" && r.maybeApplied {
		appendAll("\nAtoll-Retry: ", r.attempt)
	} else if r.attempt != "" {
		appendAll("\nAtoll-Attempt: ", r.attempt)
	}
	binary.BigEndian.PutUint32(encoded, uint32(len(encoded)-8))
	binary.BigEndian.PutUint32(encoded[4:], uint32(len(body)))
	return append(encoded, body...), nil
}

// outcome is the response to a call, or its failure.
type outcome struct {
	response
	failure *Error
}

// compactRead is the document of a read whose values follow it as bytes.
type compactRead struct {
	Kind   Kind `json:"kind"`
	Values []struct {
		Length  uint32    `json:"length"`
		Expires time.Time `json:"expires"`
	} `json:"values"`
	Revision    *unsigned `json:"revision"`
	Context     string    `json:"context"`
	Receipt     *Receipt  `json:"receipt"`
	ReceiptLike uint32    `json:"receipt_like"`
	Micros      []uint32  `json:"micros"`
}

// outcomeReader decodes the outcomes of a response as they arrive.
type outcomeReader struct {
	client   *Client
	gateway  string
	body     *bufio.Reader
	receipts map[uint32]*Receipt
}

// next returns the index of a call and its outcome.
func (o *outcomeReader) next() (uint32, outcome, error) {
	prefix, err := o.body.Peek(16)
	for ; err == nil && prefix[0] == heartbeat; prefix, err = o.body.Peek(16) {
		_, _ = o.body.Discard(1) // It is in the buffer.
	}
	if err != nil {
		return 0, outcome{}, err
	}
	number := func(at int) int64 { return int64(binary.BigEndian.Uint32(prefix[at:])) }
	index, headerBytes, valueBytes := uint32(number(0)), number(4), number(12)
	textBytes, limit := headerBytes+number(8), int64(o.client.config.MaxResponseBytes)
	_, _ = o.body.Discard(16)
	skip := func(bytes int64) (uint32, outcome, error) {
		_, err := io.CopyN(io.Discard, o.body, bytes)
		return index, outcome{failure: o.client.tooLarge()}, err
	}
	if textBytes > limit {
		return skip(textBytes + valueBytes)
	}
	text := make([]byte, textBytes)
	if _, err := io.ReadFull(o.body, text); err != nil {
		return 0, outcome{}, err
	}
	result := response{gateway: o.gateway, header: parseHeaders(text[:headerBytes]), body: text[headerBytes:]}
	if !strings.HasPrefix(string(result.body[:min(len(result.body), 8)]), `{"kind":`) {
		if hasSchema(result.body) {
			return index, outcome{response: result}, nil
		}
		if failure := parseProblem(result.body); failure != nil {
			return index, outcome{failure: failure}, nil
		}
	}
	var read compactRead
	if json.Unmarshal(result.body, &read) != nil {
		return 0, outcome{}, errDamaged
	}
	receipt, isKnown := o.completeReceipt(index, &read)
	if !isKnown {
		return 0, outcome{}, errDamaged
	}
	if textBytes+valueBytes > limit {
		return skip(valueBytes)
	}
	values := make([]byte, valueBytes)
	if _, err := io.ReadFull(o.body, values); err != nil {
		return 0, outcome{}, err
	}
	result.read, err = read.withValues(values, receipt)
	return index, outcome{response: result}, err
}

// completeReceipt returns a copy of the read's own receipt, or of the earlier one that it names.
func (o *outcomeReader) completeReceipt(index uint32, read *compactRead) (Receipt, bool) {
	full := read.Receipt
	if full != nil {
		o.receipts[index] = full
	} else if full = o.receipts[read.ReceiptLike]; full == nil || len(read.Micros) != len(full.Replicas) {
		return Receipt{}, false
	}
	receipt := *full
	receipt.Replicas = slices.Clone(full.Replicas)
	for i, micros := range read.Micros[:min(len(read.Micros), len(receipt.Replicas))] {
		receipt.Replicas[i].Milliseconds = float64(micros) / 1000
	}
	return receipt, true
}

func (r *compactRead) withValues(values []byte, receipt Receipt) (*valueDocument, error) {
	document := &valueDocument{Kind: r.Kind, Revision: r.Revision, Receipt: receipt}
	if document.Context = contextField(r.Context); r.Context == "" {
		document.Context = nothingContext
	}
	for _, value := range r.Values {
		if int64(value.Length) > int64(len(values)) {
			return nil, errDamaged
		}
		document.Values = append(document.Values, bytesDocument{values[:value.Length:value.Length], value.Expires})
		values = values[value.Length:]
	}
	if len(values) > 0 {
		return nil, errDamaged
	}
	return document, nil
}

func parseHeaders(text []byte) http.Header {
	if len(text) == 0 {
		return nil
	}
	header := http.Header{}
	for line := range strings.Lines(string(text)) {
		name, value, _ := strings.Cut(line, ": ")
		header.Set(name, strings.TrimSpace(value))
	}
	return header
}
