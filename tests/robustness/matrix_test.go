package robustness

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/claimlock/claimlock/tests/robustness/lab"
)

const (
	lockWait = 100 * time.Millisecond
	// These numbers of operations per promised fault reach minOperations on a machine of any speed.
	matrixQuota, quorumQuota = 1100, 4000
)

// Each configuration runs with and without the ledger.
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
		discovery = append(discovery, "reuse seed address")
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
	w := startWorkload(t, lab.Config{Kind: "cluster", Replicas: 1, Acks: 1}, lockWait)
	w.inject([]string{"lose replies", "migrate slots", "isolate and fail over", "lag, kill and fail over"}, 200)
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
	var cells []string
	operations := 0
	for _, s := range schedules(c) {
		cell := "not run"
		passed := t.Run(s.name, func(t *testing.T) {
			c.Aliases = s.name == "discovery"
			c.FakeClocks = slices.Contains(s.faults, "step clock")
			counted, successes := s.promised && !c.FakeClocks, int64(200)
			if counted {
				successes = matrixQuota
			}
			w := startWorkload(t, c, lockWait)
			failovers := w.inject(s.faults, successes)
			claims, locks := w.verify(false, s.promised || (c.Ledger && s.name != "control")), w.verify(true, s.promised)
			cell = fmt.Sprint(claims, " / ", locks)
			operations += len(w.operations)
			if counted {
				totals.operations.Add(int64(len(w.operations)))
				totals.failovers.Add(int64(failovers))
			}
			losesData := s.name == "empty-restart" || s.name == "control"
			if losesData && (locks.violations == 0 || (!claims.promised && claims.violations == 0)) {
				t.Errorf("the checks missed a loss of data: %s claims / locks have a violation", cell)
			}
		})
		if !passed {
			cell = strings.TrimPrefix(cell, "not run") + " FAILED"
		}
		cells = append(cells, cell)
	}
	matrixTable.add("%s | %d of %d | %s | %d | %s", c.Kind, c.Acks, c.Replicas, yesNo(c.Ledger), operations, strings.Join(cells, " | "))
}

func (v verdict) String() string {
	if v.promised {
		return fmt.Sprintf("**%d**", v.violations)
	}
	return fmt.Sprint(v.violations)
}
