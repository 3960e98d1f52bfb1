//go:build stripe

// The Stripe recipe of docs/steps.md.

package effects

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/stripe/stripe-go/v85"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// newStripeClient takes the result of newProviderClient, stripe.APIURL and your secret key.
func newStripeClient(client *http.Client, apiURL, key string) *stripe.Client {
	return stripe.NewClient(key, stripe.WithBackends(stripe.NewBackendsWithConfig(&stripe.BackendConfig{
		HTTPClient: client, URL: &apiURL, MaxNetworkRetries: stripe.Int64(0), EnableTelemetry: stripe.Bool(false),
	})))
}

// wasRejected reports whether Stripe refused the request before it began a payment.
func wasRejected(err error) bool {
	refusal, ok := errors.AsType[*stripe.Error](err)
	if !ok || refusal.PaymentIntent != nil || refusal.ChargeID != "" ||
		!slices.Contains([]int{400, 401, 403, 404, 429}, refusal.HTTPStatusCode) {
		return false
	}
	codes := []stripe.ErrorCode{
		"amount_too_small", "amount_too_large", "invalid_charge_amount", "resource_missing",
		"rate_limit", "livemode_mismatch", "testmode_charges_only", "secret_key_required",
	}
	// The key holds an earlier try's reply. If that try may have charged, CallOnce keeps the call pending.
	isChanged := refusal.HTTPStatusCode == http.StatusBadRequest && refusal.Type == stripe.ErrorTypeIdempotency
	return isChanged || refusal.HTTPStatusCode == http.StatusUnauthorized || slices.Contains(codes, refusal.Code) ||
		refusal.Param == "amount" || refusal.Param == "currency" || strings.HasPrefix(string(refusal.Code), "parameter") ||
		strings.Contains(refusal.Msg, "detached from a Customer") // A deleted card has no code.
}

func intentOutcome(intent *stripe.PaymentIntent) (Charge, error) {
	declined := intent.Status == stripe.PaymentIntentStatusCanceled ||
		intent.Status == stripe.PaymentIntentStatusRequiresPaymentMethod && intent.LastPaymentError != nil
	if !declined && intent.Status != stripe.PaymentIntentStatusSucceeded {
		return Charge{}, fmt.Errorf("payment %s has the status %q", intent.ID, intent.Status)
	}
	return newCharge(intent.ID, !declined), nil
}

func stripeCall(client *stripe.Client, cents int64, customer, paymentMethod string) claimlock.Call[Charge] {
	create := detectUnsent(func(ctx context.Context, reference string) (Charge, error) {
		intent, err := client.V1PaymentIntents.Create(ctx, &stripe.PaymentIntentCreateParams{
			Params:                stripe.Params{IdempotencyKey: &reference},
			Metadata:              map[string]string{"reference": reference},
			Amount:                &cents,
			Currency:              stripe.String("usd"),
			Customer:              &customer,
			PaymentMethod:         &paymentMethod,
			PaymentMethodTypes:    stripe.StringSlice([]string{"card"}),
			Confirm:               stripe.Bool(true),
			OffSession:            stripe.Bool(true),
			ErrorOnRequiresAction: stripe.Bool(true),
		})
		if refusal, ok := errors.AsType[*stripe.Error](err); ok && refusal.Type == stripe.ErrorTypeCard && refusal.PaymentIntent != nil {
			return intentOutcome(refusal.PaymentIntent)
		}
		if err != nil {
			return Charge{}, err
		}
		return intentOutcome(intent)
	})
	return claimlock.Call[Charge]{
		ResendWithin: 12 * time.Hour,
		Run: func(ctx context.Context, try *claimlock.Try) (Charge, error) {
			charge, err := create(ctx, try)
			if wasRejected(err) {
				try.SetNoEffect()
			}
			return charge, err
		},
		Recover: func(ctx context.Context, reference string) (Charge, error) {
			return findIntent(ctx, client, customer, reference)
		},
	}
}

// findIntent lists the customer's payments, because Stripe's search can miss a new one.
func findIntent(ctx context.Context, client *stripe.Client, customer, reference string) (Charge, error) {
	params := &stripe.PaymentIntentListParams{Customer: &customer, ListParams: stripe.ListParams{Limit: stripe.Int64(100)}}
	for intent, err := range client.V1PaymentIntents.List(ctx, params).All(ctx) {
		if err != nil {
			return Charge{}, err
		}
		if intent.Metadata["reference"] == reference {
			return intentOutcome(intent)
		}
	}
	return Charge{}, claimlock.ErrCallNotFound
}
