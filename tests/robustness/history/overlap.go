package history

import (
	"cmp"
	"time"
)

// Overlaps counts the pairs of tokens that held an exclusive lock at the same time. A token holds it from each
// successful response until that lease may expire, or a release of any kind or a refused renewal begins: node-redlock
// releases a lock that it cannot extend. This check needs neither fences nor loss reasons.
func Overlaps(operations []Operation) int {
	released := map[string]time.Duration{}
	leases := map[Key][]Operation{}
	for _, op := range operations {
		if op.Action == Release || op.Action == Force || op.Action == Close || op.Outcome == Lost {
			released[op.Token] = min(op.Call, cmp.Or(released[op.Token], op.Call))
		} else if op.Key.Lock && op.Outcome == OK {
			leases[op.Key] = append(leases[op.Key], op)
		}
	}
	end := func(op Operation) time.Duration {
		if release, ok := released[op.Token]; ok {
			return min(release, op.Expiry-rounding)
		}
		return op.Expiry - rounding
	}
	pairs := map[[2]string]bool{}
	for _, leases := range leases {
		for _, a := range leases {
			for _, b := range leases {
				if a.Token < b.Token && max(a.Return, b.Return) < min(end(a), end(b)) {
					pairs[[2]string{a.Token, b.Token}] = true
				}
			}
		}
	}
	return len(pairs)
}
