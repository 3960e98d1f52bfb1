package robustness

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"time"

	pb "github.com/claimlock/claimlock/tests/robustness/gen/claimlock/v1"
	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

// holderLease outlasts the outage of one fault, even if the Sentinels need several elections.
const holderLease = 30 * time.Second

// holderRequest returns a new client's request for an unused lock on the shard.
func (w *workload) holderRequest(s *lab.Shard) history.Operation {
	w.holders++
	key := w.keyOn(s, func(n int64) history.Key { return history.Key{Name: fmt.Sprint("held-", n), Lock: true} })
	return w.request(clients+w.holders, key, cmp.Or(w.MaxLease, holderLease))
}

// newGrant acquires an unused lock, for which the following probes compete.
func (w *workload) newGrant(s *lab.Shard) (grant history.Operation) {
	lab.Await(w.t, "a grant", func() bool {
		grant = w.do(w.holderRequest(s))
		return grant.Granted()
	})
	w.probed = grant.Key
	return grant
}

// hold renews a lock on a KeepAlive stream until the workload ends, while a rival requests it from each server in turn.
// The other clients hold their locks too briefly for a loss to show reliably.
func (w *workload) hold(grant history.Operation) {
	interval := min(grant.Lease/5, time.Second)
	ctx, cancel := context.WithCancel(w.running)
	w.background.Go(func() {
		for server := 0; sleep(ctx, interval); server = (server + 1) % len(w.Servers) {
			w.do(w.request(server, grant.Key, shortLease))
		}
	})
	w.background.Go(func() {
		defer cancel()
		defer w.closeStream(grant.Token)
		for last := grant; ctx.Err() == nil; {
			sleep(ctx, last.Return+interval-w.now())
			renewal := w.keepAlive(grant)
			if renewal.Outcome != history.OK || renewal.Return > last.Expiry {
				w.lapses.Store(grant.Key.Name, fmt.Sprintf("not kept: %v, then %v", last, renewal))
				return
			}
			last = renewal
		}
	})
}

// endStreams calls cause, and waits until the server has ended its shared Pipeline and a KeepAlive stream.
// The lease on that stream must survive in spite of end_on_close.
func (w *workload) endStreams(s *lab.Shard, server int, cause func()) {
	var grant history.Operation
	// A failed attempt may end the lease, so each has a new grant.
	lab.Await(w.t, "a renewal with end_on_close", func() bool {
		grant = w.newGrant(s)
		renewal := grant.Then(history.Renew)
		renewal.Client, renewal.Transport, renewal.EndOnClose = server, keepAlive, true
		if renewal = w.do(renewal); renewal.Retries > 0 {
			renewal.Action = history.Close
			w.record(renewal)
		}
		return renewal.Retries == 0
	})
	pipeline := w.connections[server].pipeline.send(w.running, wrap(math.MaxInt64, &pb.CancelCall{})) // only opens the stream
	cause()
	open, _ := w.streams.Load(grant.Token)
	defer time.AfterFunc(lab.Timeout, open.(*stream).cancel).Stop()
	if response, err := open.(*stream).Recv(); response.GetDraining() == nil {
		w.t.Errorf("%s: got %v and error %v, want draining", grant.Key.Name, response, err)
	}
	w.closeStream(grant.Token)
	w.hold(grant)
	lab.Await(w.t, "the pipeline to end", func() bool { return pipeline.Err() != nil })
}

// sleep reports whether the time passed before ctx ended.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
	return ctx.Err() == nil
}

// probe requests a held lock from every running server, at least once and for the given time. Each must respond
// itself, because a retry on another server would hide one that stays on a dead node.
func (w *workload) probe(duration time.Duration) {
	for end := w.now() + duration; ; time.Sleep(retryDelay) {
		for i, s := range w.Servers {
			lab.Await(w.t, fmt.Sprint("server ", i, " to serve locks"), func() bool {
				return !s.Running() || w.do(w.request(i, w.probed, shortLease)).Retries == 0
			})
		}
		if w.now() >= end {
			return
		}
	}
}
