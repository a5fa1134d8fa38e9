// Package shop has unique e-mail addresses, stock that cannot be oversold, and carts that survive a
// network partition. It needs a token that may manage buckets.
package shop

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"atoll"
)

// ErrRefused means that a request contradicts the shop's rules. Nothing was changed.
var ErrRefused = errors.New("refused")

type Shop struct {
	Users, Stock, Orders, Carts *atoll.Bucket
}

func Open(ctx context.Context, client *atoll.Client) (*Shop, error) {
	for name, spec := range map[string]atoll.BucketSpec{
		"users":  {Kind: atoll.Strong},
		"emails": {Kind: atoll.Strong},
		"stock":  {Kind: atoll.Strong},
		"orders": {Kind: atoll.Strong, Sorted: true},
		"carts":  {Kind: atoll.Map},
	} {
		if _, err := client.CreateBucket(ctx, name, spec); err != nil {
			return nil, err
		}
	}
	return &Shop{
		Users: client.Bucket("users"), Stock: client.Bucket("stock"), Orders: client.Bucket("orders"),
		// Any one replica serves a cart. Its counters merge when a partition heals.
		Carts: client.Bucket("carts", atoll.R(atoll.One), atoll.W(atoll.One)),
	}, nil
}

func (s *Shop) Register(ctx context.Context, user, email string) error {
	_, err := s.Users.Transact(ctx, []atoll.Change{
		atoll.Put(user, []byte(email)).With(atoll.IfAbsent()),
		atoll.Put(email, []byte(user)).With(atoll.IfAbsent(), atoll.InBucket("emails")),
	})
	if entry := unmetCondition(err); entry != nil {
		return fmt.Errorf("%w: %s is taken", ErrRefused, entry.Key)
	}
	return err
}

func (s *Shop) Restock(ctx context.Context, item string, quantity int64) error {
	_, err := s.Stock.Increment(ctx, item, quantity)
	return err
}

func (s *Shop) AddToCart(ctx context.Context, user, item string, quantity int64) error {
	_, err := s.Carts.Apply(ctx, atoll.Update(user, atoll.Increment(item, quantity)))
	return err
}

func (s *Shop) RemoveFromCart(ctx context.Context, user, item string) error {
	cart, err := s.Carts.Get(ctx, user)
	if err != nil {
		return err
	}
	// With the context of a read, a removal needs no other replica.
	removal := atoll.Update(user, atoll.Drop(item, atoll.Counter))
	_, err = s.Carts.Apply(ctx, removal, atoll.Previous(cart.Version))
	return err
}

func (s *Shop) Cart(ctx context.Context, user string) (map[string]int64, error) {
	cart, err := s.Carts.Get(ctx, user)
	return itemsOf(cart), err
}

// CheckOut stores the order and takes its items from the stock, or does neither.
func (s *Shop) CheckOut(ctx context.Context, user, order string) error {
	cart, err := s.Carts.Get(ctx, user, atoll.R(atoll.Quorum), atoll.Strict(true))
	if err != nil {
		return err
	}
	if !cart.Exists() {
		return fmt.Errorf("%w: the cart is empty", ErrRefused)
	}
	items, err := json.Marshal(itemsOf(cart))
	if err != nil {
		return err
	}
	changes := []atoll.Change{atoll.Put(user, items).With(atoll.Sort(order), atoll.IfAbsent())}
	var ordered []atoll.Change
	for _, item := range cart.Fields {
		taken := atoll.Increment(item.Name, -item.Number)
		changes = append(changes, taken.With(atoll.InBucket("stock"), atoll.IfAtLeast(item.Number)))
		ordered = append(ordered, atoll.Drop(item.Name, atoll.Counter))
	}
	_, err = s.Orders.Transact(ctx, changes)
	switch entry := unmetCondition(err); {
	case entry != nil && entry.Bucket == "stock":
		return fmt.Errorf("%w: %s is sold out", ErrRefused, entry.Key)
	case entry != nil:
		return fmt.Errorf("%w: order %s exists", ErrRefused, order)
	case err != nil:
		return err
	}
	options := []atoll.Option{atoll.Previous(cart.Version), atoll.W(atoll.Quorum)}
	_, err = s.Carts.Apply(ctx, atoll.Update(user, ordered...), options...)
	return err
}

func itemsOf(cart atoll.Value) map[string]int64 {
	items := map[string]int64{}
	for _, item := range cart.Fields {
		items[item.Name] = item.Number
	}
	return items
}

func unmetCondition(err error) *atoll.FailedEntry {
	failure, ok := errors.AsType[*atoll.Error](err)
	if ok && failure.Class == atoll.ErrConditionFailed {
		return failure.Entry
	}
	return nil
}
