package robustness

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/claimlock/claimlock/tests/robustness/lab"
)

const (
	// With those in busy_test.go, these numbers of operations per promised fault reach minOperations on any machine.
	// Those on the ledger and on a quorum cost twice the CPU time.
	redisQuota, ledgerQuota, quorumQuota = 1200, 650, 1250
	// Discovery faults last long enough for more.
	discoveryQuota = 2400
)

// Each configuration runs with and without the ledger. A row without Acks never waits; loss_test.go has the defaults.
var configurations = []lab.Config{
	{Kind: "managed", Replicas: 1}, {Kind: "managed", Replicas: 2, Acks: 1}, {Kind: "managed", Replicas: 1, Acks: 1},
	{Kind: "sentinel", Replicas: 2}, {Kind: "sentinel", Replicas: 2, Acks: 1}, {Kind: "sentinel", Replicas: 2, Acks: 2},
	{Kind: "cluster", Replicas: 1}, {Kind: "cluster", Replicas: 2, Acks: 1}, {Kind: "cluster", Replicas: 1, Acks: 1},
}

type schedule struct {
	name     string
	promised bool // for data in Redis; claims on the ledger must survive every schedule
	faults   []string
}

// schedules returns the columns of the matrix.
func schedules(c lab.Config) []schedule {
	transient := []string{
		"lose replies", "partition servers", "pause primary", "cut replication", "restart replica", "restart server", "pause server",
	}
	discovery := []string{"move replicas + lossless failover"}
	overlapping := []string{
		"kill server + freeze and fail over", "freeze server + lag, kill and fail over",
		"partition servers + planned failover", "isolate and fail over + restart servers",
	}
	switch c.Kind {
	case "sentinel":
		transient = append(transient, "kill sentinel + freeze sentinel + probe")
		discovery = append(discovery, "reuse sentinel address", "replace sentinels + lossless failover", "lossless failover + stale sentinel")
		overlapping = append(overlapping, "kill sentinel + freeze and fail over", "freeze sentinel + isolate and fail over + restart servers")
	case "cluster":
		transient = append(transient, "migrate slots")
		discovery = append(discovery, "reuse seed address", "reuse primary address", "report old IP")
		overlapping = append(overlapping, "partition next shard + kill and fail over")
	}
	failovers := []string{
		"planned failover", "kill and fail over", "freeze and fail over", "isolate and fail over", "lag, kill and fail over",
	}
	allAck := c.Acks == c.Replicas
	if allAck {
		failovers = slices.Repeat(failovers, 4)
	}
	return []schedule{
		{"transient", true, transient},
		{"discovery", true, discovery},
		{"failover", allAck, failovers},
		{"overlapping", allAck, overlapping},
		{"empty-restart", false, []string{"restart primary"}},
		{"clock-steps", true, []string{"step clock"}},
		{"control", false, []string{"erase everything"}},
	}
}

func TestShortHistory(t *testing.T) {
	t.Parallel()
	w := startWorkload(t, lab.Config{Kind: "cluster", Replicas: 1, Acks: 1}, paced)
	w.inject([]string{"lose replies", "drain server", "migrate slots", "isolate and fail over", "lag, kill and fail over"}, 200)
	w.verify(false, true)
	w.verify(true, true)
}

func TestMatrix(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	for _, c := range configurations {
		for _, c.Ledger = range []bool{false, true} {
			config := c
			t.Run(fmt.Sprintf("%s,acks=%dof%d,ledger=%s", c.Kind, c.Acks, c.Replicas, yesNo(c.Ledger)), func(t *testing.T) {
				t.Parallel()
				runRow(t, config)
			})
		}
	}
}

func runRow(t *testing.T, c lab.Config) {
	cells := slices.Repeat([]string{"not run"}, len(schedules(c)))
	var operations atomic.Int64
	for i, s := range schedules(c) {
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			c, cell := c, ""
			t.Cleanup(func() {
				if cells[i] = cell; t.Failed() {
					cells[i] += " FAILED"
				}
			})
			isControl := s.name == "control"
			if c.Acks == 0 {
				c.Flags = []string{lab.NoAcks}
			}
			if isControl || (!s.promised && !c.Ledger) {
				c.Flags = append(c.Flags, keepGranting)
			}
			c.Aliases = s.name == "discovery"
			c.FakeClocks = slices.Contains(s.faults, "step clock")
			counted, successes := s.promised && !c.FakeClocks, int64(200)
			if c.Aliases {
				successes = discoveryQuota
			} else if counted {
				successes = map[bool]int64{false: redisQuota, true: ledgerQuota}[c.Ledger]
			}
			w := startWorkload(t, c, paced)
			failovers := w.inject(s.faults, successes)
			claims, locks := w.verify(false, s.promised || (c.Ledger && !isControl)), w.verify(true, s.promised)
			cell = fmt.Sprint(claims, " / ", locks)
			operations.Add(w.successes.Load())
			if counted {
				totals.operations.Add(w.successes.Load())
				totals.failovers.Add(int64(failovers))
			}
			if (isControl && claims.violations == 0) || ((isControl || s.name == "empty-restart") && locks.violations == 0) {
				t.Errorf("the checks missed a loss of data: %s claims / locks have a violation", cell)
			}
		})
	}
	t.Cleanup(func() {
		matrixTable.add("%s | %d of %d | %s | %d | %s", c.Kind, c.Acks, c.Replicas, yesNo(c.Ledger), operations.Load(), strings.Join(cells, " | "))
	})
}

func (v verdict) String() string {
	if v.promised {
		return fmt.Sprintf("**%d**", v.violations)
	}
	return fmt.Sprint(v.violations)
}
