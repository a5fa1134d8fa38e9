package shop

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"atoll"
	"atoll/atolltest"
)

var ctx = context.Background()

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func mustRefuse(t *testing.T, err error, reason string) {
	t.Helper()
	if !errors.Is(err, ErrRefused) || !strings.Contains(err.Error(), reason) {
		t.Fatalf("got %v, want a refusal because %s", err, reason)
	}
}

func TestEmailAddressesAreUnique(t *testing.T) {
	t.Parallel()
	shop, err := Open(ctx, atolltest.Start(t).Client)
	must(t, err)
	must(t, shop.Register(ctx, "ann", "ann@example.com"))
	mustRefuse(t, shop.Register(ctx, "impostor", "ann@example.com"), "ann@example.com is taken")
}

func TestStockIsNotOversold(t *testing.T) {
	t.Parallel()
	shop, err := Open(ctx, atolltest.Start(t).Client)
	must(t, err)
	must(t, shop.Restock(ctx, "pen", 3), shop.AddToCart(ctx, "ann", "pen", 2))
	must(t, shop.AddToCart(ctx, "ben", "pen", 2), shop.CheckOut(ctx, "ann", "1"))
	mustRefuse(t, shop.CheckOut(ctx, "ben", "2"), "pen is sold out")
	mustRefuse(t, shop.CheckOut(ctx, "ann", "3"), "the cart is empty")
}

func TestCartSurvivesAPartition(t *testing.T) {
	t.Parallel()
	cluster := atolltest.Start(t, "--nodes=3", "--allow-faults")
	testnet := func(arguments string) error {
		program := cmp.Or(os.Getenv("ATOLL_BIN"), "atoll")
		command := exec.Command(program, strings.Fields("testnet "+arguments)...)
		command.Env = []string{"ATOLL_HOME=" + cluster.StateDir}
		return command.Run()
	}
	shop, err := Open(ctx, cluster.Client)
	must(t, err)
	left, right := *shop, *shop
	left.Carts, right.Carts = shop.Carts.With(atoll.Via("n1")), shop.Carts.With(atoll.Via("n2"))
	must(t, testnet("fault add isolate n1"))
	must(t, left.AddToCart(ctx, "ann", "pen", 1), left.AddToCart(ctx, "ann", "ink", 1))
	must(t, left.RemoveFromCart(ctx, "ann", "ink"), right.AddToCart(ctx, "ann", "pen", 2))
	must(t, testnet("heal"))
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
		cart, err := right.Cart(ctx, "ann")
		if maps.Equal(cart, map[string]int64{"pen": 3}) {
			return
		} else if time.Now().After(deadline) {
			t.Fatalf("the cart is %v, %v", cart, err)
		}
	}
}
