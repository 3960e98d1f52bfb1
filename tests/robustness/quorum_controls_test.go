package robustness

import (
	"testing"
	"time"

	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

// TestQuorumControls is TestControls for quorum locks. It removes each safeguard by editing the members' data.
func TestQuorumControls(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	runControls(t, []control{
		{"quorum: no quarantine", noQuarantine},
		{"quorum: no commit phase", noCommitPhase},
		{"quorum: no mark copy", noMarkCopy},
		{"quorum: a holder has no majority", noMajority},
	})
}

// TestQuorumRedlockRestart runs the schedule of the quarantine control on node-redlock, which has no quarantine.
// The Redlock algorithm instead requires the operator to delay each restart by the longest lease.
func TestQuorumRedlockRestart(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	runControls(t, []control{{"node-redlock: restart is not delayed", func(t *testing.T, unsafe bool) bool {
		r := newRecorder(t, withRedlock(t, restartConfig()))
		r.restartDuringGrant(func(n *lab.Node) {
			n.Kill()
			if !unsafe {
				time.Sleep(r.MaxLease)
			}
			n.Start()
		})
		return history.Overlaps(r.operations) > 0
	}}})
}

// restartConfig allows a lease that outlasts a restart and the servers' reconnection.
func restartConfig() lab.Config {
	config := quorumOf(3)
	config.MaxLease = 5 * time.Second
	return config
}

// acquire retries with new tokens until the lock is granted.
func (r *recorder) acquire(client int, key history.Key) (grant history.Operation) {
	lab.Await(r.t, "a grant", func() bool {
		grant = r.do(r.request(client, key, r.MaxLease))
		return grant.Granted()
	})
	return grant
}

// grantWithoutLastMember acquires a lock on the first two of three members.
func (r *recorder) grantWithoutLastMember() history.Operation {
	r.disable(r.Members[2:], (*lab.Node).Disconnect)
	return r.acquire(0, lockKey(0))
}

// restartDuringGrant restarts one of the two members that know a grant, and acquires the lock again.
func (r *recorder) restartDuringGrant(restart func(*lab.Node)) {
	grant := r.grantWithoutLastMember()
	r.Members[2].Reconnect()
	restart(r.Members[1])
	r.acquire(1, grant.Key)
}

func noQuarantine(t *testing.T, unsafe bool) bool {
	r := newRecorder(t, restartConfig())
	r.restartDuringGrant(func(n *lab.Node) {
		restart(n)
		if unsafe {
			n.EditMarker("quarantine_end", 0)
		}
	})
	rejected := len(r.check(true)) > 0
	if overlaps := history.Overlaps(r.operations); rejected != (overlaps > 0) {
		t.Errorf("the model's rejection (%t) disagrees with the number of overlapping holders (%d)", rejected, overlaps)
	}
	return rejected
}

// noMajority is the control of the liveness check: the lease expires, which the model permits.
func noMajority(t *testing.T, unsafe bool) bool {
	w := startWorkload(t, restartConfig(), paced)
	w.hold(w.newGrant(w.Shards[0]))
	if w.Members[0].Disconnect(); unsafe {
		w.Members[1].Disconnect()
	}
	time.Sleep(w.MaxLease)
	w.Heal()
	w.inject(nil, 400)
	return w.verify(true, false).violations > 0
}

func noCommitPhase(t *testing.T, unsafe bool) bool {
	return lowersFence(t, func(n *lab.Node, key history.Key) {
		if unsafe {
			n.Do("DEL", "cl:l:{"+hashTag(key)+"}:g")
			n.EditMarker("mark", 0)
		}
	})
}

func noMarkCopy(t *testing.T, unsafe bool) bool {
	return lowersFence(t, func(n *lab.Node, _ history.Key) {
		restart(n)
		if unsafe {
			n.EditMarker("voting", 1)
		}
	})
}

// lowersFence takes one fence from a member whose clock is ahead, and the next from the other two members. In between,
// it disturbs the only member that belongs to both majorities.
func lowersFence(t *testing.T, disturb func(*lab.Node, history.Key)) bool {
	config := quorumOf(3)
	config.FakeClocks = true
	r := newRecorder(t, config)
	r.Members[0].SetClock(2 * lab.Timeout)
	r.Heal()
	first := r.grantWithoutLastMember()
	if ahead := time.Until(time.UnixMicro(first.Fence)); ahead < lab.Timeout {
		t.Fatalf("the first fence is only %s ahead, so the clock skew had no effect", ahead)
	}
	r.use(first, history.Release)
	// A server remembers the fences that it has granted.
	for _, s := range r.Servers {
		s.Kill()
		s.Start()
	}
	disturb(r.Members[1], first.Key)
	r.Heal()
	r.disable(r.Members[:1], (*lab.Node).Disconnect)
	r.acquire(1, first.Key)
	return len(r.check(true)) > 0
}
