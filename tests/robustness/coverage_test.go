package robustness

import (
	"fmt"
	"slices"
	"testing"

	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

const (
	sharedGrant  = "a shared grant"
	erasedReplay = "a replay without its erased response"
	endedOnClose = "a lease ended by end_on_close"
	movedLease   = "an end_on_close lease moved to another stream"
)

func (r *recorder) exercise(feature string) { r.exercised.Store(feature, true) }

func (r *recorder) hasExercised(feature string) bool {
	_, ok := r.exercised.Load(feature)
	return ok
}

func outcomeFeature(lock bool, action history.Action, outcome history.Outcome) string {
	return fmt.Sprintf("%s of a %s: %s", action, map[bool]string{true: "lock", false: "claim"}[lock], outcome)
}

func pathFeature(transport, ending string) string { return fmt.Sprintf("%s(%s)", transport, ending) }

// cover notes what an operation has exercised. An interruption counts only if it made the attempt fail, and
// any other path only if it delivered a lease.
func (r *recorder) cover(op history.Operation) {
	r.exercise(outcomeFeature(op.Key.Lock, op.Action, op.Outcome))
	leased := op.Granted() || (op.Transport == keepAlive && op.Outcome == history.OK)
	// A half-close also cancels an HTTP/1.1 call.
	interrupts := op.Ending == cancelled || op.Ending == deadline || (op.Ending == halfClose && op.Transport == http1)
	if (interrupts && op.Retries > 0) || (!interrupts && leased && op.Retries == 0) {
		r.exercise(pathFeature(op.Transport, op.Ending))
	}
	if op.Granted() && op.Shared {
		r.exercise(sharedGrant)
	}
	if op.Outcome == history.Replay && op.Other == "" {
		r.exercise(erasedReplay)
	}
}

// missing returns what the workload has yet to exercise.
func (w *workload) missing() (features []string) {
	for transport, endings := range endings {
		if disabled(transport) {
			continue
		}
		features = append(features, pathFeature(transport, ""))
		for _, ending := range endings {
			if !w.orderly {
				features = append(features, pathFeature(transport, ending))
			}
		}
	}
	succeed := func(lock bool, actions ...history.Action) {
		for _, action := range actions {
			features = append(features, outcomeFeature(lock, action, history.OK))
		}
	}
	succeed(true, history.Acquire, history.Renew, history.Release)
	if !w.orderly {
		succeed(true, history.Force)
		features = append(features, endedOnClose, movedLease)
	}
	if w.QuorumSize == 0 {
		succeed(false, history.Acquire, history.Renew, history.Release, history.GiveUp, history.Complete)
		features = append(features, sharedGrant, outcomeFeature(false, history.Acquire, history.Uncertain))
	}
	if w.QuorumSize == 0 && !w.orderly {
		succeed(false, history.Resolve, history.Forget, history.Erase)
		features = append(features, erasedReplay)
	}
	return slices.DeleteFunc(features, w.hasExercised)
}

// awaitCoverage keeps a short run going until chance has exercised everything. Its limit is a number of operations,
// so that a slow machine cannot fail it.
func (w *workload) awaitCoverage() {
	for limit := w.successes.Load() + 20_000; len(w.missing()) > 0 && w.successes.Load() < limit; {
		w.await(&w.successes, 1, "successful operation")
	}
	if missing := w.missing(); len(missing) > 0 {
		w.t.Errorf("never exercised: %q", missing)
	}
}

func TestCoverageNeedsAnEffect(t *testing.T) {
	for _, c := range []struct {
		ending  string
		outcome history.Outcome
		retries int
		counts  bool
	}{
		{cancelled, history.OK, 0, false}, {cancelled, history.OK, 1, true},
		{disconnect, history.Held, 0, false}, {disconnect, history.OK, 1, false}, {disconnect, history.OK, 0, true},
	} {
		w := workload{recorder: &recorder{Deployment: &lab.Deployment{}}}
		w.cover(history.Operation{Action: history.Acquire, Transport: unary, Ending: c.ending, Outcome: c.outcome, Retries: c.retries})
		if slices.Contains(w.missing(), pathFeature(unary, c.ending)) == c.counts {
			t.Errorf("%+v: missing %q", c, w.missing())
		}
	}
}
