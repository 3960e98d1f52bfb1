package robustness

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/claimlock/claimlock/tests/robustness/gen/claimlock/v1"
	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

const (
	refuseClaims       = "--refuse-claims-after-data-loss" // the default, but not in release 0.4.0
	keepGranting       = refuseClaims + "=false"
	refusePossibleLoss = "--refuse-claims-after-possible-data-loss"
	largeResponse      = 300_000
)

func zoneConfig(standby lab.Standby) lab.Config {
	// As in TestLedgerFaults, a stalled test machine must not time out a cache write.
	flags := []string{refuseClaims, "--strict", "--request-memory", "16MiB", "--store-timeout", "5s"}
	return lab.Config{Kind: "managed", Direct: true, Ledger: true, Standby: standby, Flags: flags}
}

// TestZoneFaults fails PostgreSQL, Redis and the servers together, under load.
func TestZoneFaults(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	for name, standby := range map[string]lab.Standby{"synchronous": lab.Synchronous, "lagging": lab.Asynchronous} {
		for size, padding := range map[string]int{"small": 0, "large": largeResponse} {
			config := zoneConfig(standby)
			config.Padding = padding
			runBusy(t, name+","+size, config, []string{"lag standby + fail zone, stop redis", "lag standby + fail zone, freeze redis"}, 800)
		}
	}
}

// TestZoneControls uses release 0.4.0, or the settings without a safeguard, as the unsafe counterpart.
func TestZoneControls(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	runControls(t, []control{
		{"0.4.0, zone failure, Redis stopped", grantsPaidKey(stopRedis)},
		{"0.4.0, zone failure, Redis frozen", grantsPaidKey(freezeRedis)},
		{"0.4.0, zone failure, Redis empty", grantsPaidKey(emptyRedis)},
		{"no wait for an operator, zone failure, both stores lose their last write", grantsKeyThatBothLost},
		{"0.4.0, large responses, Redis frozen", hangsForMemory},
	})
}

func releasedIf(t *testing.T, unsafe bool, config lab.Config) lab.Config {
	if unsafe {
		config.Binary = released(t, "CLAIMLOCK_0_4_0_BIN")
	}
	return config
}

func released(t *testing.T, variable string) string {
	path := os.Getenv(variable)
	if path == "" {
		t.Fatalf("set %s to the absolute path of that release's binary", variable)
	}
	return path
}

// An outage makes Redis's data unavailable, and returns the function that brings it back.
type outage func(*lab.Node) (end func())

func freezeRedis(n *lab.Node) func() {
	n.Freeze()
	return n.Resume
}

func stopRedis(n *lab.Node) func() {
	n.Do("SAVE")
	n.Kill()
	return func() { n.Restore() }
}

// emptyRedis has no end.
func emptyRedis(n *lab.Node) func() {
	n.Kill()
	n.Start()
	return nil
}

func grantsPaidKey(begin outage) func(*testing.T, bool) bool {
	return func(t *testing.T, unsafe bool) bool {
		r := newRecorder(t, releasedIf(t, unsafe, zoneConfig(lab.Asynchronous)))
		r.pay() // An empty ledger has a safeguard of its own.
		r.Postgres.CutReplication()
		r.failZone(begin)
		return len(r.check(false)) > 0
	}
}

// grantsKeyThatBothLost restarts Redis from before a payment that the standby has missed too. Either way, that must be reported.
func grantsKeyThatBothLost(t *testing.T, unsafe bool) bool {
	config := zoneConfig(lab.Asynchronous)
	config.Flags = append(config.Flags, fmt.Sprint(refusePossibleLoss, "=", !unsafe))
	r := newRecorder(t, config)
	r.pay()
	lab.Await(t, "the ledger's marker", r.Postgres.HasCacheMarker)
	r.Postgres.CutReplication()
	r.Shards[0].Primary.Do("SAVE")
	r.failZone(func(n *lab.Node) func() {
		n.Kill()
		n.Restore()
		return nil
	})
	api := pb.NewDataLossServiceClient(r.connections[0].grpc)
	lab.Await(t, "a data loss record", func() bool {
		list, _ := api.ListDataLosses(t.Context(), &pb.ListDataLossesRequest{}) // The next round retries a failure.
		return len(list.GetLosses()) > 0
	})
	return len(r.check(false)) > 0
}

func (r *recorder) unusedKey() history.Key {
	return history.Key{Name: fmt.Sprint("payment-", r.tokens.Add(1))}
}

// pay completes a claim that no other client uses.
func (r *recorder) pay() history.Key {
	return r.use(r.do(r.request(0, r.unusedKey(), longLease)), history.Complete).Key
}

// failZone promotes the standby, whose replication is cut, and starts new servers during an outage of Redis.
// It makes its own claims, because the clients are soon all retrying lock requests.
func (r *recorder) failZone(begin outage) {
	lossy, key := r.Standby == lab.Asynchronous, r.unusedKey()
	if lossy {
		key = r.pay()
	}
	var end func()
	r.RestartServers(func() {
		r.Postgres.Kill()
		end = begin(r.Shards[0].Primary)
		r.Postgres.Promote()
	})
	if !lossy {
		r.Postgres.Repair() // Commits wait for a new synchronous standby.
	}
	// Several rounds span the servers' background checks, which must not end the refusal.
	for i := range 4 * len(r.Servers) {
		if r.refuses(i%len(r.Servers), key) && !lossy {
			r.t.Errorf("%s was refused after a synchronous failover", key.Name)
		}
		time.Sleep(250 * time.Millisecond)
	}
	if end == nil {
		return
	}
	end()
	if lossy {
		go r.acknowledgeLedgerLosses()
	}
	for server := range r.Servers {
		lab.Await(r.t, "claims to resume", func() bool { return !r.refuses(server, key) && !r.refuses(server, r.unusedKey()) })
	}
}

// refuses retries a Claim on one server until it is refused after a data loss, or has an outcome, which it records.
func (r *recorder) refuses(server int, key history.Key) (refused bool) {
	op := r.request(server, key, longLease)
	op.Call = r.now()
	lab.Await(r.t, fmt.Sprint("server ", server, " to serve or refuse a claim"), func() bool {
		err := r.sendWithin(lab.Timeout, server, &op)
		if op.Return = r.now(); err == nil {
			r.record(op)
		}
		op.Retries++
		refused = strings.Contains(fmt.Sprint(status.Convert(err).Proto()), "DATA_LOSS_UNACKNOWLEDGED")
		return err == nil || refused
	})
	return refused
}

func (r *recorder) sendWithin(timeout time.Duration, server int, op *history.Operation) error {
	ctx, cancel := context.WithTimeout(r.t.Context(), timeout)
	defer cancel()
	return r.sendOnPath(ctx, server, op)
}

// acknowledgeLedgerLosses runs until the test ends. It leaves `failover` records: acknowledging one accepts duplicates.
func (r *recorder) acknowledgeLedgerLosses() {
	api := pb.NewDataLossServiceClient(r.connections[0].grpc)
	for ctx := r.t.Context(); sleep(ctx, 250*time.Millisecond); {
		list, _ := api.ListDataLosses(ctx, &pb.ListDataLossesRequest{}) // The next round retries a failure.
		for _, loss := range list.GetLosses() {
			if loss.GetStore() != "failover" {
				api.AcknowledgeDataLoss(ctx, &pb.AcknowledgeDataLossRequest{Id: loss.Id, Reason: new("test")})
			}
		}
	}
}

// hangsForMemory sends more large Completes than fit in memory while Redis is frozen, on each transport.
func hangsForMemory(t *testing.T, unsafe bool) bool {
	// One timeout detects the outage, a request admitted just before then takes another, and the rest is for a slow machine.
	const storeTimeout, limit = 2 * time.Second, 5 * time.Second
	flags := []string{refuseClaims, "--request-memory", "16MiB", "--store-timeout", storeTimeout.String()}
	r := newRecorder(t, releasedIf(t, unsafe, lab.Config{Kind: "managed", Direct: true, Padding: largeResponse, Flags: flags}))
	var late atomic.Int64
	for _, transport := range slices.DeleteFunc(slices.Clone(clientTransports), disabled) {
		completes := make([]history.Operation, 12)
		for i := range completes {
			completes[i] = r.do(r.request(0, r.unusedKey(), longLease)).Then(history.Complete)
		}
		r.Shards[0].Primary.Freeze()
		for _, op := range completes {
			r.background.Go(func() {
				op.Transport, op.Call = transport, r.now()
				err := r.sendWithin(limit+time.Second, 0, &op)
				if took := r.now() - op.Call; took > limit || status.Code(err) != codes.Unavailable {
					t.Logf("%s, control=%s: after %s: %v", transport, yesNo(unsafe), took, err)
					late.Add(1)
				}
			})
		}
		if r.background.Wait(); unsafe {
			break // One transport shows that the check can fail.
		}
		r.Heal()
		for _, op := range completes {
			r.do(op)
			r.do(r.request(1, op.Key, longLease))
		}
	}
	return late.Load() > 0 || len(r.check(false)) > 0
}
