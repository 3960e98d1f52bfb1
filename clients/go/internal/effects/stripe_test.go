//go:build stripe

// The tag keeps the SDK, which is slow to compile, out of lint and of ordinary test runs.

package effects

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"testing"

	"github.com/stripe/stripe-go/v85"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

func TestStripeRecipe(t *testing.T) {
	testRecipe(t, func(client *http.Client, url string) claimlock.Call[Charge] {
		return stripeCall(newStripeClient(client, url, "sk_test_mock"), 100, "pm_card_visa")
	})
}

// Shown in docs/steps.md from here on.

// newStripeClient takes the result of newProviderClient, stripe.APIURL and your secret key.
func newStripeClient(client *http.Client, apiURL, key string) *stripe.Client {
	return stripe.NewClient(key, stripe.WithBackends(stripe.NewBackendsWithConfig(&stripe.BackendConfig{
		HTTPClient: client, URL: &apiURL, MaxNetworkRetries: stripe.Int64(0), EnableTelemetry: stripe.Bool(false),
	})))
}

func stripeCall(client *stripe.Client, cents int64, paymentMethod string) claimlock.Call[Charge] {
	outcome := func(intent *stripe.PaymentIntent) (Charge, error) {
		declined := intent.Status == stripe.PaymentIntentStatusCanceled ||
			intent.Status == stripe.PaymentIntentStatusRequiresPaymentMethod && intent.LastPaymentError != nil
		if !declined && intent.Status != stripe.PaymentIntentStatusSucceeded {
			return Charge{}, fmt.Errorf("payment %s has the status %q", intent.ID, intent.Status)
		}
		return Charge{ID: intent.ID, Declined: declined}, nil
	}
	return claimlock.Call[Charge]{
		Run: detectUnsent(func(ctx context.Context, reference string) (Charge, error) {
			intent, err := client.V1PaymentIntents.Create(ctx, &stripe.PaymentIntentCreateParams{
				Params:                stripe.Params{IdempotencyKey: &reference},
				Metadata:              map[string]string{"reference": reference},
				Amount:                &cents,
				Currency:              stripe.String("usd"),
				PaymentMethod:         &paymentMethod,
				PaymentMethodTypes:    stripe.StringSlice([]string{"card"}),
				Confirm:               stripe.Bool(true),
				ErrorOnRequiresAction: stripe.Bool(true),
			})
			if refusal, ok := errors.AsType[*stripe.Error](err); ok && refusal.Type == stripe.ErrorTypeCard {
				charge := Charge{Declined: true}
				if refusal.PaymentIntent != nil {
					charge.ID = refusal.PaymentIntent.ID
				}
				return charge, nil
			}
			if err != nil {
				return Charge{}, err
			}
			return outcome(intent)
		}),
		Recover: func(ctx context.Context, reference string) (Charge, error) {
			found := client.V1PaymentIntents.Search(ctx, &stripe.PaymentIntentSearchParams{
				SearchParams: stripe.SearchParams{Query: "metadata['reference']:'" + reference + "'"},
			})
			if err := found.Err(); err != nil {
				return Charge{}, err
			}
			if len(found.Data()) == 0 {
				return Charge{}, claimlock.ErrCallNotFound
			}
			return outcome(found.Data()[0])
		},
	}
}
