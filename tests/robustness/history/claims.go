package history

import "slices"

// stepClaim is step for a claim. Its holder may continue after the lease expires, or after a takeover is undone.
func (m model) stepClaim(s state, op Operation) []state {
	holds := s.heldBy(op.Token)
	// If the lease cannot have expired before op returns, step rejects the states that derive from this one.
	expired := s
	if len(s.holders) > 0 {
		expired.now = max(s.now, s.holders[0].expiry)
	}
	grantable := !s.completed && (len(s.holders) == 0 || !op.Key.MarkUncertain)
	resolvable := op.Fence == s.fence && !s.forgotten && (op.Action != Erase || s.completed)

	switch op.Outcome {
	case Replay:
		return s.onlyIf(s.completed && s.response == op.Other)
	case Held:
		if s.heldBy(op.Other) {
			return []state{s}
		}
		_, ok := m.undeliveredGrant(op, op.Other)
		return expired.onlyIf(grantable && ok)
	case Uncertain:
		request, ok := m.undeliveredGrant(op, op.Other)
		lapsedUndelivered := grantable && ok && request.Call+request.Lease-rounding <= op.Return
		return expired.onlyIf(op.Key.MarkUncertain && (s.heldBy(op.Other) || lapsedUndelivered))
	case Refused: // A holder's lease may always be live.
		return s.onlyIf(!resolvable || len(s.holders) > 0 || (grantable && m.invokedBefore(op, undelivered)))
	case Lost:
		if !holds {
			return []state{s}
		}
		next := expired.onlyIf(grantable && m.invokedBefore(op, undelivered))
		if op.Action != Renew && m.resolvedDuring(op) { // An attempt succeeded, and an operator preceded its retry.
			op.Outcome = OK
			next = append(next, m.stepClaim(s, op)...)
		}
		return next
	case OK:
		switch {
		case op.Action == Acquire && grantable:
			return m.grant(expired.concluded(result{}), op)
		case op.Action == Renew:
			return m.renew(s, op)
		case op.Action == Release && holds:
			return []state{s.concluded(result{})}
		case op.Action == GiveUp && holds:
			return []state{s.withExpiry(0, 0)}
		case op.Action == Complete && holds:
			return []state{s.concluded(result{completed: true, response: op.Token})}
		case op.Action == Resolve && resolvable:
			return []state{expired.concluded(result{completed: true, response: op.OperatorResponse()})}
		case op.Action == Erase && resolvable:
			return []state{s.concluded(result{completed: true})}
		case op.Action == Forget && resolvable:
			return []state{expired.concluded(result{forgotten: true})}
		}
	}
	return nil
}

func (s state) concluded(r result) state {
	s.holders, s.result = nil, r
	return s
}

// resolvedDuring reports whether an operator may have spent op's token while op was in progress.
func (m model) resolvedDuring(op Operation) bool {
	return slices.ContainsFunc(m.operations, func(o Operation) bool {
		spends := (o.Action == Resolve || o.Action == Forget) && o.Outcome != Refused
		return spends && o.Token == op.Token && o.Call <= op.Return && op.Call <= o.Return
	})
}
