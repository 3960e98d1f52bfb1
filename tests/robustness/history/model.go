package history

import (
	"slices"
	"time"
)

// rounding allows for lease_left having millisecond resolution.
const rounding = time.Millisecond

// Rules relax the model for configurations that promise less.
type Rules struct {
	// SpuriousHeld permits `held` in any state. The ledger's cache may return a stale in_flight, and a quorum
	// may report an unfinished attempt.
	SpuriousHeld bool
	// InexactForce permits a forced release to count a holder that has left, because members can miss the end of a grant.
	// In a race with the holder's release, it may also not count one that gets FORCED.
	InexactForce bool
	// RaisedFence permits a grant's fence to rise if its Acquire was retried. On a quorum, an earlier attempt may still be
	// running, and one that finds the grant on a minority cannot rule out a later grant.
	RaisedFence bool
	// FencingOnly checks only that fences increase, because a clock step changes the length of leases.
	FencingOnly bool
}

// grant is a grant that its client has received.
type grant struct {
	token  string
	fence  int64
	shared bool
	expiry time.Duration // the earliest time at which the lease may end
}

// result is how a claim's latest grant was concluded.
type result struct {
	completed, forgotten bool
	response             string // empty once it is erased
}

type state struct {
	result
	holders []grant       // shared between states, so never modified in place
	fence   int64         // of the latest grant
	now     time.Duration // the latest expiry that an earlier operation has observed
}

// model specifies one key. Two things happen nondeterministically: a lease expires, and a failed attempt creates an
// undelivered grant, which may be undone. Such a grant can explain a refusal, but never ends a valid lease, and is not
// part of the state. Giving Porcupine each failed attempt as an operation that never returns would make its search
// exponential.
//
// A client's other failed attempts need no special case: they are idempotent, so one that arrives after its successful
// retry can only extend a lease, and the model never requires a lease to expire.
type model struct {
	Rules
	operations []Operation
}

// step returns the states that can follow op in s. There are none if op is illegal.
func (m model) step(s state, op Operation) (next []state) {
	switch {
	case m.FencingOnly && op.Granted():
		return state{fence: op.Fence}.onlyIf(op.Fence > s.fence)
	case m.FencingOnly, op.Action == Close, m.SpuriousHeld && op.Outcome == Held, m.isUnconfirmedLoss(op):
		return s.onlyIf(op.Return >= s.now)
	case op.Outcome == Unknown && op.ByOperator():
		op.Outcome = OK
		return append(m.step(s, op), s)
	case op.Action == Acquire && op.Outcome == Lost: // An earlier attempt's grant has expired.
		next = s.onlyIf(op.Return-op.Call >= op.Lease)
	case op.Key.Lock:
		for _, s := range s.expiries(op.Return) {
			next = append(next, m.stepLock(s, op)...)
		}
	default:
		next = m.stepClaim(s, op)
	}
	return slices.DeleteFunc(next, func(s state) bool { return op.Return < s.now })
}

// isUnconfirmedLoss reports whether op may be the notification of an operator's failed request. A notification does not
// wait for replicas, so a failover can undo the request after the holder has stopped.
func (m model) isUnconfirmedLoss(op Operation) bool {
	return op.Transport == KeepAlive && op.Outcome == Lost && slices.ContainsFunc(m.operations, func(o Operation) bool {
		return o.ByOperator() && o.Outcome == Unknown && o.Token == op.Token && o.Call <= op.Return
	})
}

// grant adds the holder of a successful Acquire.
func (m model) grant(s state, op Operation) []state {
	holders := append(slices.Clone(s.holders), grant{op.Token, op.Fence, op.Shared, m.expiry(op)})
	return state{holders: holders, fence: op.Fence, now: s.now}.onlyIf(op.Fence > s.fence)
}

func (m model) renew(s state, op Operation) []state {
	i := slices.IndexFunc(s.holders, func(g grant) bool { return g.token == op.Token })
	if i < 0 {
		return nil
	}
	s = s.withExpiry(i, max(s.holders[i].expiry, m.expiry(op)))
	if op.Fence > s.fence && m.mayRaiseFence(op.Token) {
		s.holders[i].fence, s.fence = op.Fence, op.Fence
	}
	return s.onlyIf(op.Fence == s.holders[i].fence)
}

func (m model) mayRaiseFence(token string) bool {
	return m.RaisedFence && slices.ContainsFunc(m.operations, func(o Operation) bool { return o.Token == token && undelivered(o) })
}

// expiry returns the earliest end of the lease that op reports.
func (m model) expiry(op Operation) time.Duration {
	expiry := op.Expiry - rounding
	for _, o := range m.operations {
		if o.Action == Close && o.Token == op.Token {
			expiry = min(expiry, o.Call)
		}
	}
	return expiry
}

// undelivered reports whether op may have created a grant that its client did not receive.
func undelivered(op Operation) bool {
	return op.Action == Acquire && (op.Retries > 0 || op.Outcome == Lost)
}

// undeliveredGrant returns the request of a token that op may have seen holding an undelivered grant.
func (m model) undeliveredGrant(op Operation, token string) (Operation, bool) {
	for _, o := range m.operations {
		if o.Token == token && token != op.Token && o.Call <= op.Return && undelivered(o) {
			return o, true
		}
	}
	return Operation{}, false
}

// invokedBefore reports whether another token's matching operation started before op returned.
func (m model) invokedBefore(op Operation, matches func(Operation) bool) bool {
	return slices.ContainsFunc(m.operations, func(o Operation) bool {
		return o.Token != op.Token && o.Call <= op.Return && matches(o)
	})
}

func (s state) onlyIf(legal bool) []state {
	if legal {
		return []state{s}
	}
	return nil
}

func (s state) heldBy(token string) bool {
	return slices.ContainsFunc(s.holders, func(g grant) bool { return g.token == token })
}

func (s state) without(token string) state {
	s.holders = slices.DeleteFunc(slices.Clone(s.holders), func(g grant) bool { return g.token == token })
	return s
}

func (s state) withExpiry(holder int, expiry time.Duration) state {
	s.holders = slices.Clone(s.holders)
	s.holders[holder].expiry = expiry
	return s
}

func (s state) equal(other state) bool {
	return s.result == other.result && s.fence == other.fence && s.now == other.now && slices.Equal(s.holders, other.holders)
}
