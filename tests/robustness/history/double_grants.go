package history

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// DoubleGrants returns the keys that were granted or renewed while other tokens' responses ruled that out: a completed
// claim, or a reported lease. It is the check for a store that loses data, where a holder may get Lost early. Unlike in
// Overlaps, that does not end its lease, because the holder may still be working.
func DoubleGrants(operations []Operation) (keys []Key) {
	ended, forgotten := map[string]time.Duration{}, map[string]time.Duration{}
	shared, held := map[string]bool{}, map[Key][]Operation{}
	for _, op := range operations {
		switch {
		case op.Outcome == Refused && op.Action != Force: // A forced release ends a lost holder's block without counting it.
		case op.Action == Forget:
			forgotten[op.Token] = min(op.Call, cmp.Or(forgotten[op.Token], op.Call))
			fallthrough
		case op.Action == Release, op.Action == GiveUp, op.Action == Close, op.Action == Force:
			ended[op.Token] = min(op.Call, cmp.Or(ended[op.Token], op.Call))
		case op.Outcome == OK:
			shared[op.Token] = shared[op.Token] || op.Shared
			held[op.Key] = append(held[op.Key], op)
		}
	}
	isLease := func(op Operation) bool { return op.Action == Acquire || op.Action == Renew }
	holdsAt := func(op Operation, t time.Duration) bool {
		end := cmp.Or(forgotten[op.Token], math.MaxInt64)
		if isLease(op) {
			end = min(op.Expiry-rounding, cmp.Or(ended[op.Token], end))
		}
		return op.Return <= t && t < end
	}
	for key, held := range held {
		if slices.ContainsFunc(held, func(op Operation) bool {
			var others []grant
			for _, o := range held {
				g := grant{token: o.Token, shared: shared[o.Token]}
				if o.Token != op.Token && holdsAt(o, op.Return) && !slices.Contains(others, g) {
					others = append(others, g)
				}
			}
			op.Shared = shared[op.Token]
			return isLease(op) && holdsAt(op, op.Return) && !admits(others, op)
		}) {
			keys = append(keys, key)
		}
	}
	return keys
}
