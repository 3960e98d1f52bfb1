package history

import (
	"testing"
	"time"
)

func TestDoubleGrants(t *testing.T) {
	op := func(action Action, token string, outcome Outcome, at, expiry time.Duration) Operation {
		at, expiry = at*time.Second, expiry*time.Second
		return Operation{Key: Key{MaxHolders: 2}, Action: action, Token: token, Outcome: outcome, Call: at, Return: at, Expiry: expiry}
	}
	reader := func(token string, at time.Duration) Operation {
		o := op(Acquire, token, OK, at, 9)
		o.Shared = true
		return o
	}
	a, completed := op(Acquire, "a", OK, 1, 5), op(Complete, "a", OK, 2, 0)
	early, late := op(Acquire, "b", OK, 4, 9), op(Acquire, "b", OK, 6, 9)
	for _, c := range []struct {
		name       string
		want       int
		operations []Operation
	}{
		{"after expiry", 0, []Operation{a, late}},
		{"after a release that got Lost", 0, []Operation{a, op(Release, "a", Lost, 2, 0), early}},
		{"after an operator may have forgotten it", 0, []Operation{a, completed, op(Forget, "a", Unknown, 3, 0), early}},
		{"after the forced release of a block", 0, []Operation{a, op(Force, "a", Refused, 2, 0), early}},
		{"within the limit", 0, []Operation{reader("a", 1), reader("b", 2), op(Renew, "a", OK, 3, 9)}},
		{"past the limit", 1, []Operation{reader("a", 1), reader("b", 2), reader("c", 3)}},
		{"a reader during a writer's lease", 1, []Operation{a, reader("b", 2)}},
		{"after a renewal that got Lost", 1, []Operation{a, op(Renew, "a", Lost, 2, 0), early}},
		{"during a renewed lease", 1, []Operation{a, op(Renew, "a", OK, 2, 7), late}},
		{"after a refused operator", 1, []Operation{a, op(Forget, "a", Refused, 2, 0), early}},
		{"after completion", 1, []Operation{a, completed, op(Close, "a", "", 3, 0), late}},
	} {
		if got := len(DoubleGrants(c.operations)); got != c.want {
			t.Errorf("%s: got %d keys, want %d", c.name, got, c.want)
		}
	}
}
