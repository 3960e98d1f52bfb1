package history

import (
	"testing"
	"time"
)

func TestOverlaps(t *testing.T) {
	op := func(action Action, token string, at, expiry time.Duration) Operation {
		return Operation{
			Key: Key{Lock: true}, Action: action, Token: token, Outcome: OK,
			Call: at * time.Second, Return: at * time.Second, Expiry: expiry * time.Second,
		}
	}
	a := op(Acquire, "a", 0, 3)
	refused := op(Renew, "a", 1, 0)
	refused.Outcome = Lost
	for _, c := range []struct {
		name       string
		want       int
		operations []Operation
	}{
		{"grant after release", 0, []Operation{a, op(Release, "a", 1, 0), op(Acquire, "b", 2, 9)}},
		{"grant after a refused renewal", 0, []Operation{a, refused, op(Acquire, "b", 2, 9), op(Release, "a", 4, 0)}},
		{"grant after a forced release", 0, []Operation{a, op(Force, "a", 1, 0), op(Acquire, "b", 2, 9)}},
		{"grant after end_on_close", 0, []Operation{a, op(Close, "a", 1, 0), op(Acquire, "b", 2, 9)}},
		{"grant after expiry", 0, []Operation{a, op(Acquire, "b", 3, 9)}},
		{"grant delivered after its expiry", 0, []Operation{a, op(Acquire, "b", 2, 1)}},
		{"grant before release", 1, []Operation{a, op(Acquire, "b", 1, 9), op(Release, "a", 2, 0)}},
		{"grant after renewal", 1, []Operation{a, op(Renew, "a", 2, 5), op(Acquire, "b", 4, 9)}},
		{"renewals count once", 1, []Operation{a, op(Acquire, "b", 1, 9), op(Renew, "a", 2, 5)}},
	} {
		if got := Overlaps(c.operations); got != c.want {
			t.Errorf("%s: got %d overlaps, want %d", c.name, got, c.want)
		}
	}
}
