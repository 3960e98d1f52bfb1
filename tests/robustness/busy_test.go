package robustness

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/claimlock/claimlock/tests/robustness/lab"
)

// TestEndings has the servers end calls and streams on each backend, under the highest load.
func TestEndings(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	faults := slices.Repeat([]string{"drain server", "rotate connections", "restart server", "pause server"}, 2)
	runBusy(t, "redis", lab.Config{Kind: "managed"}, faults, 324_000)
	runBusy(t, "cluster", lab.Config{Kind: "cluster"}, faults, 160_000)
	runBusy(t, "ledger", lab.Config{Kind: "managed", Ledger: true}, faults, 20_000)
	runBusy(t, "quorum", lab.Config{Kind: "quorum", QuorumSize: 3, MaxLease: 6 * time.Second}, faults, 12_000)
}

// lossWithoutCache is survived only with a synchronous standby.
const lossWithoutCache = "lag standby + kill ledger + erase cache + promote standby"

// TestLedgerFaults crashes PostgreSQL and fails it over. Erasing the cache keeps it from hiding a lost commit.
func TestLedgerFaults(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	const crash, lossy = "kill ledger + promote standby", "lag standby + kill ledger + promote standby"
	for _, s := range []struct {
		name    string
		standby lab.Standby
		faults  []string
	}{
		{"synchronous", lab.Synchronous, []string{"kill ledger + erase cache", crash, lossy, lossWithoutCache}},
		{"caught-up", lab.Asynchronous, []string{
			"kill ledger", "kill ledger + erase cache", "stop ledger + promote standby", "stop ledger + erase cache + promote standby",
		}},
		{"lagging", lab.Asynchronous, []string{crash, lossy, lossy, "lag standby + kill ledger + restart servers + promote standby"}},
	} {
		for _, strict := range []bool{false, true} {
			// Only cached state survives a lossy failover, so a stalled test machine must not time out a cache write.
			config := lab.Config{Kind: "managed", Ledger: true, Standby: s.standby, Flags: []string{"--store-timeout", "10s"}}
			if s.name == "lagging" {
				// A refusal after the first loss would hide whether the cache supplies the lost commits.
				config.Flags = append(config.Flags, keepGranting)
			}
			if strict {
				config.Flags = append(config.Flags, "--strict")
			}
			runBusy(t, fmt.Sprintf("%s,strict=%s", s.name, yesNo(strict)), config, s.faults, 8_000)
		}
	}
}

// runBusy runs at least that many operations under promised faults, without proxies or idle clients.
func runBusy(t *testing.T, name string, config lab.Config, faults []string, operations int) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		config.Direct = true
		w := startWorkload(t, config, habits{wait: lockWait})
		failovers := w.inject(faults, int64(operations/len(faults)))
		totals.operations.Add(w.successes.Load())
		totals.failovers.Add(int64(failovers))
		busyTable.add("%s | %d | %d | %v / %v", t.Name(), w.successes.Load(), failovers, w.verify(false, true), w.verify(true, true))
	})
}
