package history

import (
	"testing"
	"time"
)

func TestModel(t *testing.T) {
	const legal, illegal = true, false
	claim, marked, lock, semaphore := Key{}, Key{MarkUncertain: true}, Key{Lock: true}, Key{Lock: true, MaxHolders: 2}
	type ops = []Operation
	// Operation i starts at second i, and takes a millisecond unless it is slow.
	grant := func(token string, fence int64, expiry time.Duration) Operation {
		return Operation{Action: Acquire, Token: token, Outcome: OK, Fence: fence, Expiry: expiry}
	}
	refusal := func(outcome Outcome, other string) Operation {
		return Operation{Action: Acquire, Token: "z", Lease: time.Hour, Outcome: outcome, Other: other}
	}
	byA := func(action Action, outcome Outcome) Operation {
		return Operation{Action: action, Token: "a", Outcome: outcome, Fence: 1, Expiry: time.Hour}
	}
	a, shortA, b := grant("a", 1, time.Hour), grant("a", 1, time.Second), grant("b", 2, time.Hour)
	retriedC := Operation{Action: Acquire, Token: "c", Outcome: Held, Other: "a", Retries: 1}
	shared := func(op Operation) Operation { op.Shared = true; return op }
	slow := func(op Operation) Operation { op.Return = time.Minute; return op }
	retried := func(op Operation) Operation { op.Retries = 1; return op }
	raised, raising := Operation{Action: Renew, Token: "a", Outcome: OK, Fence: 2}, Rules{RaisedFence: true}
	third, shortB, done := grant("c", 3, time.Hour), grant("b", 2, time.Second), byA(Complete, OK)
	inexact, uncounted := Rules{InexactForce: true}, byA(Force, Refused)
	forced := func(action Action) Operation { op := byA(action, Lost); op.Other = Forced; return op }
	notified, failedForce := forced(Renew), slow(byA(Force, Unknown))
	notified.Transport = KeepAlive
	for _, c := range []struct {
		name       string
		key        Key
		legal      bool
		rules      Rules
		operations ops
	}{
		{"grant after release", lock, legal, Rules{}, ops{a, refusal(Held, "a"), byA(Release, OK), b}},
		{"grant after expiry", lock, legal, Rules{}, ops{shortA, b, byA(Release, Lost)}},
		{"grant before expiry", lock, illegal, Rules{}, ops{a, b}},
		{"grant after renewal", lock, illegal, Rules{}, ops{shortA, byA(Renew, OK), b}},
		{"repeated fence", lock, illegal, Rules{}, ops{shortA, grant("b", 1, time.Hour)}},
		{"live lease lost", lock, illegal, Rules{}, ops{a, byA(Renew, Lost)}},
		{"new token lost", lock, illegal, Rules{}, ops{refusal(Lost, "")}},
		{"stale holder releases", lock, illegal, Rules{}, ops{shortA, b, byA(Release, OK)}},
		{"release forgotten", lock, illegal, Rules{}, ops{a, byA(Release, OK), refusal(Held, "a")}},
		{"reserved without a waiter", lock, illegal, Rules{}, ops{refusal(Held, "")}},
		{"late grant undone", lock, legal, Rules{}, ops{a, retriedC, byA(Release, OK), refusal(Held, "c"), b}},
		{"late grant during a lease", lock, illegal, Rules{}, ops{a, retriedC, refusal(Held, "c")}},
		{"replay", claim, legal, Rules{}, ops{shortA, byA(Complete, OK), refusal(Replay, "a")}},
		{"wrong replay", claim, illegal, Rules{}, ops{a, byA(Complete, OK), refusal(Replay, "b")}},
		{"stale holder completes", claim, illegal, Rules{}, ops{shortA, b, byA(Complete, OK)}},
		{"lost without a takeover", claim, illegal, Rules{}, ops{shortA, byA(Complete, Lost)}},
		{"completion claimed again", claim, illegal, Rules{SpuriousHeld: true}, ops{shortA, byA(Complete, OK), b}},
		{"stale cache", claim, legal, Rules{SpuriousHeld: true}, ops{a, byA(Complete, OK), refusal(Held, "a")}},
		{"clock step shortens a lease", lock, legal, Rules{FencingOnly: true}, ops{a, b}},
		{"clock step lowers a fence", lock, illegal, Rules{FencingOnly: true}, ops{b, a}},

		{"retry raises a fence", lock, legal, raising, ops{retried(shortA), raised, byA(Force, Refused), third}},
		{"fence raised on one Redis", lock, illegal, Rules{}, ops{retried(a), raised}},
		{"fence raised without a retry", lock, illegal, raising, ops{a, raised}},
		{"force refused without a raise", lock, illegal, raising, ops{retried(a), byA(Force, Refused), byA(Renew, OK)}},
		{"grant during a retried lease", lock, illegal, raising, ops{retried(a), b}},
		{"former holder raises", lock, illegal, raising, ops{retried(shortA), b, {Action: Renew, Token: "a", Outcome: OK, Fence: 3}}},
		{"raised fence falls", lock, illegal, raising, ops{retried(a), raised, byA(Renew, OK)}},
		{"raised fence repeated", lock, illegal, raising, ops{retried(shortA), raised, b}},

		{"delivered lock undone", lock, illegal, Rules{}, ops{retried(a), b}},
		{"delivered claim undone", claim, illegal, Rules{}, ops{retried(a), retriedC, byA(Complete, Lost)}},
		{"client's outcome unknown", lock, illegal, Rules{}, ops{a, byA(Release, Unknown), b}},
		{"grant after close", lock, legal, Rules{}, ops{a, byA(Renew, OK), byA(Close, ""), b}},
		{"grant before close", lock, illegal, Rules{}, ops{a, b, byA(Close, "")}},
		{"close ends a later grant", lock, illegal, Rules{}, ops{shortA, b, byA(Close, ""), third}},
		{"close frees a marked claim", marked, illegal, Rules{}, ops{a, byA(Close, ""), b}},

		{"readers", lock, legal, Rules{}, ops{shared(a), shared(b), shared(third), refusal(Held, "a b c")}},
		{"writer joins a reader", lock, illegal, Rules{}, ops{shared(a), b}},
		{"reader joins a writer", lock, illegal, Rules{}, ops{a, shared(b)}},
		{"reader refused", lock, illegal, Rules{}, ops{shared(a), shared(refusal(Held, "a"))}},
		{"reader not listed", lock, illegal, Rules{}, ops{shared(a), shared(b), refusal(Held, "a")}},
		{"release ends another reader", lock, illegal, Rules{}, ops{shared(a), shared(b), byA(Release, OK), third}},
		{"semaphore exceeded", semaphore, illegal, Rules{}, ops{shared(a), shared(b), shared(third)}},
		{"either permit expires", semaphore, legal, Rules{}, ops{shared(shortA), shared(shortB), shared(third), byA(Renew, OK)}},

		{"forced release", lock, legal, Rules{}, ops{a, byA(Force, OK), b, byA(Renew, Lost), byA(Force, Refused)}},
		{"released holder counted", lock, illegal, Rules{}, ops{a, byA(Release, OK), byA(Force, OK)}},
		{"the same on a quorum", lock, legal, inexact, ops{a, byA(Release, OK), byA(Force, OK)}},
		{"releasing holder counted", lock, legal, inexact, ops{a, slow(byA(Release, OK)), byA(Force, OK), b}},
		{"concurrent forces both count", lock, legal, inexact, ops{a, slow(byA(Force, OK)), byA(Force, OK)}},
		{"members missed a disconnect", lock, legal, inexact, ops{a, byA(Close, ""), byA(Renew, Lost), byA(Force, OK), b}},
		{"a surplus count ends a later grant", lock, illegal, inexact, ops{a, byA(Release, OK), b, byA(Force, OK), third}},
		{"counted on one Redis", lock, illegal, Rules{}, ops{a, slow(byA(Release, OK)), byA(Force, OK)}},
		{"releasing holder uncounted", lock, legal, inexact, ops{a, slow(forced(Release)), uncounted, b}},
		{"uncounted on one Redis", lock, illegal, Rules{}, ops{a, slow(forced(Release)), uncounted}},
		{"uncounted before the release", lock, illegal, inexact, ops{a, uncounted, forced(Release)}},
		{"uncounted after the release", lock, illegal, inexact, ops{a, forced(Release), uncounted}},
		{"uncounted during a renewal", lock, illegal, inexact, ops{a, slow(forced(Renew)), uncounted}},
		{"uncounted with another reason", lock, illegal, inexact, ops{a, slow(byA(Release, Lost)), uncounted}},
		{"uncounted holder renews", lock, illegal, inexact, ops{a, slow(forced(Release)), uncounted, byA(Renew, OK)}},
		{"uncounted force ends a later grant", lock, illegal, inexact, ops{shortA, b, slow(forced(Release)), uncounted, third}},
		{"notified force undone", lock, legal, Rules{}, ops{a, failedForce, notified, refusal(Held, "a")}},
		{"notified resolution undone", marked, legal, Rules{}, ops{shortA, slow(byA(Forget, Unknown)), notified, refusal(Uncertain, "a")}},
		{"answered force undone", lock, illegal, Rules{}, ops{a, failedForce, forced(Renew), refusal(Held, "a")}},
		{"confirmed force undone", lock, illegal, Rules{}, ops{a, byA(Force, OK), notified, refusal(Held, "a")}},
		{"notified before the force", lock, illegal, Rules{}, ops{a, notified, failedForce}},
		{"forced holder renews", lock, illegal, inexact, ops{a, byA(Force, OK), byA(Renew, OK)}},
		{"forced release refused", lock, illegal, Rules{}, ops{a, byA(Force, Refused)}},
		{"failed force applies late", lock, legal, Rules{}, ops{a, byA(Force, Unknown), byA(Renew, OK), b}},
		{"failed force ends a later grant", lock, illegal, Rules{}, ops{a, byA(Force, Unknown), b, third}},

		{"uncertain, then completed", marked, legal, Rules{}, ops{shortA, refusal(Uncertain, "a"), done}},
		{"uncertain during a lease", marked, illegal, Rules{}, ops{a, refusal(Uncertain, "a")}},
		{"uncertain without the policy", claim, illegal, Rules{}, ops{shortA, refusal(Uncertain, "a")}},
		{"uncertain after completion", marked, illegal, Rules{}, ops{retried(shortA), done, refusal(Uncertain, "a")}},
		{"undelivered grant uncertain", marked, legal, Rules{}, ops{a, retriedC, byA(Release, OK), refusal(Uncertain, "c")}},
		{"uncertain claim granted", marked, illegal, Rules{}, ops{a, byA(GiveUp, OK), b}},
		{"takeover after giving up", claim, legal, Rules{}, ops{a, byA(GiveUp, OK), b}},

		{"resolved", marked, legal, Rules{}, ops{shortA, byA(Resolve, OK), byA(Complete, Lost), refusal(Replay, "resolved-a")}},
		{"resolved during a lease", claim, illegal, Rules{}, ops{a, byA(Resolve, OK)}},
		{"resolved with an old fence", claim, illegal, Rules{}, ops{shortA, shortB, byA(Forget, OK)}},
		{"resolution refused", claim, illegal, Rules{}, ops{a, done, byA(Forget, Refused)}},
		{"forgotten", marked, legal, Rules{}, ops{a, done, byA(Forget, OK), byA(Forget, Refused), b}},
		{"forgotten claim returns", claim, illegal, Rules{}, ops{a, done, byA(Forget, OK), refusal(Replay, "a")}},
		{"forgotten before a retry", claim, legal, Rules{}, ops{a, slow(byA(Complete, Lost)), refusal(Replay, "a"), byA(Forget, OK)}},
		{"lost before it is forgotten", claim, illegal, Rules{}, ops{a, byA(Complete, Lost), byA(Forget, OK)}},
		{"failed forget applies late", claim, legal, Rules{}, ops{a, byA(Forget, Unknown), done, refusal(Replay, "a"), b}},
		{"failed forget ends a lease", claim, illegal, Rules{}, ops{a, byA(Forget, Unknown), b}},
		{"erased", claim, legal, Rules{}, ops{a, byA(Erase, Refused), done, byA(Erase, OK), refusal(Replay, "")}},
		{"erased response returns", claim, illegal, Rules{}, ops{a, done, byA(Erase, Unknown), refusal(Replay, ""), refusal(Replay, "a")}},
		{"erased claim granted", claim, illegal, Rules{}, ops{a, done, byA(Erase, OK), b}},
		{"response missing", claim, illegal, Rules{}, ops{a, done, refusal(Replay, "")}},
	} {
		for i := range c.operations {
			op := &c.operations[i]
			op.Key, op.Call = c.key, time.Duration(i)*time.Second
			op.Key.Name, op.Return = "key", max(op.Return, op.Call+time.Millisecond)
		}
		violations, err := Check(c.operations, c.rules, t.TempDir())
		if err != nil || (len(violations) == 0) != c.legal {
			t.Errorf("%s: got violations %v and error %v, want legal=%t", c.name, violations, err, c.legal)
		}
	}
}
