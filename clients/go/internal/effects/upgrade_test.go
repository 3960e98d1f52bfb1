package effects

import (
	"context"
	"encoding/json"
	"os"
	"regexp"
	"strings"
	"testing"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// In PlaceOrder, call withPaid(charge).IsPaid().
func withPaid(charge Charge) Charge {
	if charge.Paid == nil && charge.Declined != nil {
		return newCharge(charge.ID, !*charge.Declined)
	}
	return charge
}

func TestUpgradeNotesShowTheTestedCode(t *testing.T) {
	tested := string(must(os.ReadFile("upgrade_test.go"))) + string(must(os.ReadFile("stripe_test.go")))
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllSubmatch(must(os.ReadFile("../../../../CHANGELOG.md")), -1)
	if len(blocks) != 2 || !strings.Contains(tested, string(blocks[0][1])) || !strings.Contains(tested, string(blocks[1][1])) {
		t.Error("the page's Go blocks must be withPaid and withSearch")
	}
}

func TestUpgradeReadsBothForms(t *testing.T) {
	for stored, want := range map[string]string{
		`{"id": "1", "declined": false}`: "paid",
		`{"id": "1", "declined": true}`:  "declined",
		`{"id": "1", "paid": true}`:      "paid",
		`{"id": "1", "paid": false}`:     "declined",
		`{"id": "1"}`:                    "error",
	} {
		request := claimlock.Request{Key: newRequest().Key, OnLeaseOver: claimlock.TakeOver}
		old := begin(t, client, request)
		result := func(context.Context, string) (json.RawMessage, error) { return json.RawMessage(stored), nil }
		must(claimlock.CallOnce(t.Context(), old, db, "charge", claimlock.Call[json.RawMessage]{
			Run:     func(ctx context.Context, _ *claimlock.Try) (json.RawMessage, error) { return result(ctx, "") },
			Recover: result,
		}))
		expect(t, old.Abandon(t.Context(), claimlock.AbandonOptions{}), nil)

		read := func(ctx context.Context, steps *claimlock.Steps, cents int) (bool, error) {
			return withPaid(must(claimlock.CallOnceIn(ctx, steps, db, "charge", newShop(db, db, nil).Pay(cents)))).IsPaid()
		}
		paid, err := claimlock.NewResumable("upgraded", read, claimlock.ResumableOptions{Strict: true}).Run(t.Context(), begin(t, client, request), db, 100)
		if paid != (want == "paid") || (err != nil) != (want == "error") {
			t.Errorf("%s: got %t and the error %v, want %s", stored, paid, err, want)
		}
	}
}
