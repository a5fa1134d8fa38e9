package atoll_test

// These are the mistakes that only Go can express. clients/conformance has the common cases.

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"math"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"atoll"
)

// sent is a request that a test server has received.
type sent struct {
	*http.Request
	body string
}

// connect returns a client of a server that runs handler until the test ends.
func connect(t *testing.T, timeout time.Duration, handler http.HandlerFunc) *atoll.Client {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	t.Cleanup(server.CloseClientConnections)
	client, err := atoll.New(atoll.Config{
		URLs: []string{server.URL}, Token: "t", DisableDiscovery: true, Timeout: timeout,
	})
	if err != nil {
		t.Fatal(err)
	}
	return client
}

// record returns a client whose requests all succeed, and a function that lists them.
func record(t *testing.T) (*atoll.Client, func() []sent) {
	var mutex sync.Mutex
	var requests []sent
	client := connect(t, time.Minute, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		mutex.Lock()
		defer mutex.Unlock()
		const document = `{"schema":"atoll.test/v1","kind":"strong","revision":7}`
		requests = append(requests, sent{r, string(body)})
		if kind := r.Header.Get("Content-Type"); kind == "application/vnd.atoll.calls" {
			// The tests make one call at a time.
			w.Header().Set("Content-Type", kind)
			binary.Write(w, binary.BigEndian, []uint32{0, 0, uint32(len(document)), 0})
		}
		io.WriteString(w, document)
	})
	return client, func() []sent {
		mutex.Lock()
		defer mutex.Unlock()
		return slices.Clone(requests)
	}
}

func errorOf[T any](_ T, err error) error { return err }

func TestMistakeIsRefusedBeforeAnythingIsSent(t *testing.T) {
	ctx := t.Context()
	client, requests := record(t)
	b := client.Bucket("b")
	v := []byte("v")
	zero := atoll.Previous(atoll.Version{})
	put := atoll.Put("k", v)
	for i, test := range []struct {
		err    error
		detail string
	}{
		{errorOf(b.Put(ctx, "k", v, zero)), "no context"},
		{errorOf(b.Increment(ctx, "k", 1, zero)), "no context"},
		{errorOf(b.Transact(ctx, []atoll.Change{put.With(zero)})), "no context"},
		{errorOf(b.Put(ctx, "k", v, atoll.TTL(3600))), "3.6µs"},
		{errorOf(b.With(atoll.Sort("a")).Delete(ctx, "k")), "as a default"},
		{errorOf(client.Bucket("b", atoll.InBucket("other")).Put(ctx, "k", v)), "as a default"},
		{errorOf(b.With(atoll.IfValue(v)).Log("l").Trim(ctx, 1)), "as a default"},
		{errorOf(client.Bucket("").Get(ctx, "k")), "empty"},
		{errorOf(b.Get(ctx, "k", atoll.IfRevision(7))), "if-revision"},
		{errorOf(b.Add(ctx, "k", []string{"a"}, atoll.Sort("row"))), "Sort"},
		{errorOf(b.Apply(ctx, atoll.Update("m", put.With(atoll.TTL(time.Hour))))), "map field"},
		{errorOf(b.Batch(ctx, []atoll.Change{put, put.With(atoll.IfAbsent())})), "if-absent"},
		{errorOf(b.BatchRows(ctx, "k", []atoll.Change{put.With(atoll.Sort("other"))})), "sort"},
		{errorOf(b.FindPage(ctx, "i", atoll.Query{From: math.NaN()})), "NaN"},
		{errorOf(b.FindPage(ctx, "i", atoll.Query{To: float32(1<<24 + 1)})), "rounded"},
		{errorOf(b.Lock(ctx, "k", atoll.LockOptions{TTL: 15})), "15ns"},
	} {
		isRefused := errors.Is(test.err, atoll.ErrInvalidRequest) && !atoll.MaybeApplied(test.err)
		if !isRefused || !strings.Contains(test.err.Error(), test.detail) {
			t.Errorf("case %d: got %v, expected a refusal with %q", i, test.err, test.detail)
		}
	}
	if all := requests(); len(all) != 0 {
		t.Errorf("%d requests were sent, first %v", len(all), all[0].URL)
	}
}

func TestRequestMeansWhatTheCallerWrote(t *testing.T) {
	ctx := t.Context()
	for name, test := range map[string]struct {
		call     func(*atoll.Client)
		expected string
	}{
		"applied put reads first": {func(c *atoll.Client) {
			c.Bucket("b").Apply(ctx, atoll.Put("k", []byte("v")))
		}, "PUT keys/?key64=aw\n"},
		"default TTL does not apply to a removal": {func(c *atoll.Client) {
			c.Bucket("b", atoll.TTL(time.Hour)).Enable(ctx, "k", false)
		}, "POST keys/?key64=aw\n"},
		"defaults are copied": {func(c *atoll.Client) {
			defaults := []atoll.Option{atoll.W(atoll.All)}
			bucket := c.Bucket("b", defaults...)
			defaults[0] = atoll.W(atoll.One)
			bucket.Delete(ctx, "k")
		}, "w=all"},
		"empty list of datacenters is not omitted": {func(c *atoll.Client) {
			c.CreateBucket(ctx, "b", atoll.BucketSpec{Kind: atoll.LWW, Datacenters: []string{}})
		}, `"datacenters":[]`},
		"part without parts is not omitted": {func(c *atoll.Client) {
			for range c.Bucket("b").Changes(ctx, atoll.Feed{Part: 2}) {
				break
			}
		}, "part=2%2F0"},
	} {
		client, requests := record(t)
		test.call(client)
		first := requests()[0]
		text := first.Method + " " + first.URL.String() + " " + first.body
		if !strings.Contains(text, test.expected) {
			t.Errorf("%s: got %q, expected %q in it", name, text, test.expected)
		}
	}
}

func TestEachRequestOfALargeAdditionHasItsOwnOperationID(t *testing.T) {
	client, requests := record(t)
	elements := slices.Repeat([]string{"a"}, 501)
	for range 2 {
		client.Bucket("b").Add(context.Background(), "k", elements, atoll.IdempotencyKey("id"))
	}
	var ids []string
	for _, request := range requests() {
		ids = append(ids, regexp.MustCompile(`Idempotency-Key: [^{]+`).FindString(request.body))
	}
	if ids[0] == ids[1] || !slices.Equal(ids[:2], ids[2:]) {
		t.Errorf("the IDs of two equal calls are %q", ids)
	}
}
