//go:build stripe

// The tag keeps the SDK, which is slow to compile, out of lint and of ordinary test runs.

package effects

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/stripe/stripe-go/v85"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

func payAtStripe(client *http.Client, url string, cents int) claimlock.Call[Charge] {
	return stripeCall(newStripeClient(client, url, "sk_test_mock"), int64(cents), "cus_1", "pm_1")
}

func TestStripeRecipe(t *testing.T) { testRecipe(t, "stripe", payAtStripe) }

// withSearch wraps the result of stripeCall. It searches for a payment that the customer's list lacks.
func withSearch(client *stripe.Client, call claimlock.Call[Charge]) claimlock.Call[Charge] {
	list := call.Recover
	call.Recover = func(ctx context.Context, reference string) (Charge, error) {
		charge, err := list(ctx, reference)
		if err != nil {
			query := stripe.SearchParams{Query: "metadata['reference']:'" + reference + "'"}
			found := client.V1PaymentIntents.Search(ctx, &stripe.PaymentIntentSearchParams{SearchParams: query}).Data()
			if len(found) > 0 {
				return intentOutcome(found[0])
			}
		}
		return charge, err
	}
	return call
}

func TestStripeUpgrade(t *testing.T) {
	upgraded := func(client *http.Client, url string, cents int) claimlock.Call[Charge] {
		return withSearch(newStripeClient(client, url, "sk_test_mock"), payAtStripe(client, url, cents))
	}
	if report := checkReplies(t, "stripe", upgraded, newProviderClient(), "No customer"); report != "ok\n" {
		t.Error(report)
	}
	if report := checkReplies(t, "stripe", payAtStripe, newProviderClient(), "No customer"); !strings.Contains(report, "1 requests") {
		t.Errorf("the control did not miss the payment: %s", report)
	}
}
