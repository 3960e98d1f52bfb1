package robustness

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	pb "github.com/claimlock/claimlock/tests/robustness/gen/claimlock/v1"
	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

// A loss makes a shard vulnerable, and returns the function that loses the writes since then.
var losses = map[string]func(*workload, *lab.Shard) (lose func()){
	"crash": func(_ *workload, s *lab.Shard) func() {
		s.Primary.Do("SAVE")
		return func() {
			s.Primary.Kill()
			s.Primary.Restore()
		}
	},
	"flush": func(_ *workload, s *lab.Shard) func() { return func() { s.Primary.Do("FLUSHALL") } },
	"failover": func(w *workload, s *lab.Shard) func() {
		s.Primary.CutReplication(s.Replicas[0])
		return func() {
			s.Primary.Kill()
			w.Failover(s, false)
		}
	},
}

// The settings of a lossy run. No setting turns off the blocks on lost locks, but restarted servers cannot write them.
const defaults, optOuts, optOutsAndRestart = "defaults", "opt-outs", "opt-outs+restart"

func TestShortLoss(t *testing.T) {
	t.Parallel()
	runLoss(t, "managed", "crash", defaults)
}

// TestLosses makes Redis lose writes that clients have received. The runs with the opt-outs are the controls.
func TestLosses(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	for _, kind := range []string{"managed", "sentinel", "cluster"} {
		for loss := range losses {
			for _, settings := range []string{defaults, optOuts, optOutsAndRestart} {
				t.Run(kind+","+loss+","+settings, func(t *testing.T) {
					t.Parallel()
					lossTable.add("%s | %s | %s | %s", kind, loss, settings, runLoss(t, kind, loss, settings))
				})
			}
		}
	}
}

func runLoss(t *testing.T, kind, loss, settings string) (cells string) {
	config := lab.Config{Kind: kind, Replicas: 1, ACL: true}
	if kind == "managed" && loss != "failover" {
		config.Replicas = 0
	}
	if settings != defaults {
		config.Flags = []string{lab.NoAcks, keepGranting}
	}
	w := startWorkload(t, config, paced)
	w.await(&w.successes, 400, "successful operations")
	s := w.Owner(hashTag(w.busyLock()))
	lose := losses[loss](w, s)
	w.await(&w.successes, 200, "operations to lose")
	// Whatever the clients do, a completed claim, a leased claim and a held lock are lost.
	w.use(w.contestedGrant(s, false), history.Complete)
	w.contestedGrant(s, false)
	lock := w.contestedGrant(s, true)
	w.expectsLoss.Store(settings == defaults)
	t.Logf("%.3f: %s", w.now().Seconds(), loss)
	if settings == optOutsAndRestart {
		w.RestartServers(lose)
	} else {
		lose()
	}
	w.Heal()
	w.newGrant(s) // Other locks work.
	w.await(&w.successes, 400, "successful operations")
	w.stopAndRead()

	doubled := map[bool][]string{}
	for _, key := range history.DoubleGrants(w.operations) {
		doubled[key.Lock] = append(doubled[key.Lock], key.Name)
		w.saveHistory(key)
	}
	claims, locks := doubled[false], doubled[true]
	if (len(claims) > 0) != (settings != defaults) || (len(locks) > 0) != (settings == optOutsAndRestart) {
		t.Errorf("with the %s, the repeated keys are %v, and the locks with two holders %v; histories are in %s", settings, claims, locks, w.Dir)
	}
	if settings == defaults {
		w.recoverFromLoss(lock)
	}
	return fmt.Sprintf("%d | %d | %d | %d", w.successes.Load(), w.refusals.Load(), len(claims), len(locks))
}

// contestedGrant acquires an unused key on the shard, which a rival on each server then keeps requesting.
func (w *workload) contestedGrant(s *lab.Shard, lock bool) history.Operation {
	key := w.keyOn(s, func(n int64) history.Key { return history.Key{Name: fmt.Sprint("contested-", n), Lock: lock} })
	grant := w.do(w.request(0, key, longLease))
	if !grant.Granted() {
		w.t.Fatalf("%s was not granted: %v", key.Name, grant)
	}
	for server := range w.Servers {
		w.background.Go(func() {
			for sleep(w.running, retryDelay) {
				w.do(w.request(server, key, longLease))
			}
		})
	}
	return grant
}

func (r *recorder) saveHistory(key history.Key) {
	text := fmt.Appendf(nil, "%+v\n", key)
	for _, op := range r.operations {
		if op.Key == key {
			text = fmt.Appendln(text, op)
		}
	}
	lab.Must(r.t, os.WriteFile(filepath.Join(r.Dir, key.Name+".txt"), text, 0o600))
}

// recoverFromLoss checks that a lost lock needs only its holder's release, and that claims need an acknowledgement.
func (r *recorder) recoverFromLoss(lock history.Operation) {
	r.use(lock, history.Release)
	if next := r.do(r.request(1, lock.Key, longLease)); !next.Granted() {
		r.t.Errorf("%s is still blocked after its release: %v", lock.Key.Name, next)
	}
	for server := range r.Servers {
		if !r.refuses(server, r.unusedKey()) {
			r.t.Errorf("server %d grants claims after the loss", server)
		}
	}
	api := pb.NewDataLossServiceClient(r.connections[0].grpc)
	for _, loss := range r.recordedLosses() {
		_, err := api.AcknowledgeDataLoss(r.t.Context(), &pb.AcknowledgeDataLossRequest{Id: loss.Id, Reason: new("test")})
		lab.Must(r.t, err)
	}
	for server := range r.Servers {
		lab.Await(r.t, "claims to resume", func() bool { return !r.refuses(server, r.unusedKey()) })
	}
}

// recordedLosses returns what `claimlock data-loss ls` lists on any server.
func (r *recorder) recordedLosses() (all []*pb.DataLoss) {
	for _, c := range r.connections {
		lab.Await(r.t, "the list of losses", func() bool {
			list, err := pb.NewDataLossServiceClient(c.grpc).ListDataLosses(r.t.Context(), &pb.ListDataLossesRequest{})
			for _, loss := range list.GetLosses() {
				if !slices.ContainsFunc(all, func(l *pb.DataLoss) bool { return l.GetId() == loss.GetId() }) {
					all = append(all, loss)
				}
			}
			return err == nil
		})
	}
	return all
}

// TestRoutine repeats events that must neither lose data nor need an operator, with default settings.
func TestRoutine(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	single, managed := lab.Config{Kind: "managed"}, lab.Config{Kind: "managed", Replicas: 1}
	sentinel, cluster := lab.Config{Kind: "sentinel", Replicas: 1}, lab.Config{Kind: "cluster", Replicas: 1}
	for _, e := range []struct {
		name, fault string
		configs     []lab.Config
	}{
		{"clean-restart", "shut down primary", []lab.Config{single, sentinel, cluster}},
		{"planned-failover", "settle + planned failover", []lab.Config{sentinel, {Kind: "sentinel", Replicas: 2}, cluster}},
		{"killed-primary", "settle + kill and fail over", []lab.Config{managed, sentinel, cluster}},
		{"isolated-primary", "settle + isolate and fail over", []lab.Config{sentinel, cluster}},
		{"stopped-replica", "settle + stop replica", []lab.Config{managed, sentinel, cluster}},
		{"resharding", "migrate slots", []lab.Config{cluster}},
		{"upgrade", "roll back and upgrade", []lab.Config{single, sentinel, cluster}},
	} {
		for i, config := range e.configs {
			t.Run(fmt.Sprintf("%s,%s,replicas=%d", e.name, config.Kind, config.Replicas), func(t *testing.T) {
				t.Parallel()
				config.ACL = true
				w, count := startWorkload(t, config, paced), (*events+i)/len(e.configs)
				w.inject(slices.Repeat([]string{e.fault}, count), 200)
				recorded := w.recordedLosses()
				if len(recorded) > 0 {
					t.Errorf("recorded losses: %v", recorded)
				}
				routineTable.add("%s | %s | %d | %d | %d | %d | %v / %v", e.name, config.Kind, config.Replicas, count,
					w.successes.Load(), len(recorded), w.verify(false, true), w.verify(true, true))
			})
		}
	}
}
