// Package robustness tests the binary in CLAIMLOCK_BIN on replicated Redis under faults. See README.md.
package robustness

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/claimlock/claimlock/tests/robustness/lab"
)

const minOperations, minFailovers = 1_000_000, 150

var (
	seed       = flag.Uint64("seed", rand.Uint64N(1e6), "seed of the fault schedules and workloads")
	onlyFault  = flag.String("fault", "", "inject only the faults whose names contain this text")
	noPipeline = flag.Bool("no-pipeline", false, "send no call on a Pipeline stream")
	events     = flag.Int("events", 50, "routine events of each kind, divided among its topologies")
)

// totals counts operations and failovers only in runs that promise linearizable claims and locks.
var totals struct{ operations, failovers, violations atomic.Int64 }

var (
	matrixTable   = table{header: "Topology | Acks | Ledger | Operations | No failover | Discovery | Failover | Overlapping | Empty restart | Clock steps | Control"}
	quorumTable   = table{header: "Members | Schedule | Locks | Operations | Grants | Overlapping holders | Lost increments | Locks with a violation | The same in the control"}
	busyTable     = table{header: "Test | Operations | PostgreSQL failovers | Violations"}
	lossTable     = table{header: "Topology | Loss | Settings | Operations | Refused claims | Repeated keys | Locks with two holders"}
	routineTable  = table{header: "Event | Topology | Replicas | Events | Operations | Recorded losses | Violations"}
	measuresTable = table{header: "Measure | Result"}
	controlsTable = table{header: "Control | Violation | Violation in the safe counterpart"}
)

func TestMain(m *testing.M) {
	m.Run()
	if testing.Short() {
		return
	}
	operations, failovers := totals.operations.Load(), totals.failovers.Load()
	measuresTable.add("Violations under promised faults | %d in %d operations and %d failovers", totals.violations.Load(), operations, failovers)
	fmt.Printf("\n%s, seed %d.\n", lab.RedisVersion(), *seed)
	matrixTable.print("Cells count the claims / locks with a violation. Bold counts are promised to be 0. The control erases all data.")
	lossTable.print("Redis loses data. With the defaults, no key may be repeated and no lock may have two holders:")
	routineTable.print("Routine events with the defaults, and the claims / locks that have a violation:")
	busyTable.print("Endings and PostgreSQL faults, with the claims / locks that have a violation:")
	quorumTable.print("Quorum locks. Bold counts are promised to be 0. One holder in 20 pauses beyond its lease.")
	measuresTable.print("Totals and availability:")
	controlsTable.print("Each negative control must cause a violation, and its safe counterpart must not:")
	selection := flag.Lookup("test.run").Value.String() + flag.Lookup("test.skip").Value.String() + *onlyFault
	if selection == "" && (operations < minOperations || failovers < minFailovers) {
		fmt.Printf("\nFAIL: want at least %d operations and %d failovers\n", minOperations, minFailovers)
		os.Exit(1)
	}
}

func skipIfShort(t *testing.T) {
	if testing.Short() {
		t.Skip("runs in make test-robustness")
	}
}

// table collects the rows of a Markdown table.
type table struct {
	header string
	mu     sync.Mutex
	rows   []string
}

func (t *table) add(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.rows = append(t.rows, "| "+fmt.Sprintf(format, args...)+" |\n")
}

func (t *table) print(caption string) {
	if len(t.rows) > 0 {
		slices.Sort(t.rows)
		rule := strings.Repeat("|---", strings.Count(t.header, "|")+1)
		fmt.Printf("\n%s\n\n| %s |\n%s|\n%s", caption, t.header, rule, strings.Join(t.rows, ""))
	}
}

func yesNo(b bool) string { return map[bool]string{true: "yes", false: "no"}[b] }
