package atoll_test

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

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
		silent := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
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
