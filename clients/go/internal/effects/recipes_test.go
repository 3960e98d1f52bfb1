package effects

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/claimlocktest"
)

// Shown in docs/steps.md from here on.

type Charge struct {
	ID       string `json:"id"`
	Paid     *bool  `json:"paid"`               // Read it with IsPaid. As a bool, a missing member would be a decline.
	Declined *bool  `json:"declined,omitempty"` // Only read, because older results have it. It is the opposite of Paid.
}

func newCharge(id string, paid bool) Charge { return Charge{ID: id, Paid: &paid} }

// IsPaid checks the result, because a stored one may be an operator's, or an earlier deployment's.
func (c Charge) IsPaid() (bool, error) {
	if c.Paid == nil || c.Declined != nil && *c.Declined == *c.Paid {
		return false, fmt.Errorf("charge %q is neither paid nor declined", c.ID)
	}
	return *c.Paid, nil
}

type Shop struct {
	Calls       *sql.DB                                          // A separate pool; see "Pools".
	Pay         func(cents int) claimlock.Call[Charge]           // A recipe from "Call a provider".
	Transact    func(context.Context, func(*sql.Tx) error) error // Commits if its callback succeeds, or else rolls back.
	InsertOrder func(context.Context, *sql.Tx, Charge) (int64, error)
}

// PlaceOrder returns the order's ID, or 0 if the card was declined.
func (s Shop) PlaceOrder(ctx context.Context, steps *claimlock.Steps, cents int) (orderID int64, err error) {
	charge, err := claimlock.CallOnceIn(ctx, steps, s.Calls, "charge", s.Pay(cents))
	if err != nil {
		return 0, err
	}
	if paid, err := charge.IsPaid(); !paid {
		return 0, err
	}
	err = s.Transact(ctx, func(tx *sql.Tx) (err error) {
		orderID, err = claimlock.OnceIn(ctx, steps, tx, "order", func(ctx context.Context, tx *sql.Tx) (int64, error) {
			return s.InsertOrder(ctx, tx, charge)
		})
		return err
	})
	return orderID, err
}

// Call this once, at startup. A handler then calls checkout.Run(ctx, claimlock.ClaimFrom(ctx), shop.Calls, cents).
func newCheckout(shop Shop) *claimlock.Resumable[int, int64] {
	return claimlock.NewResumable("checkout", shop.PlaceOrder, claimlock.ResumableOptions{})
}

// serveAndResume returns once serve has, and the running functions have ended. Close the pools after that.
func serveAndResume(ctx context.Context, checkout *claimlock.Resumable[int, int64], calls *sql.DB, serve func() error) error {
	resumer, err := claimlock.StartResumer(ctx, calls, claimlock.ResumerOptions{}, checkout)
	if err != nil {
		return err
	}
	return errors.Join(serve(), resumer.Stop())
}

func TestPlaceOrder(t *testing.T) {
	bank, charges, orders := map[string]Charge{}, 0, int64(0)
	pay := claimlock.Call[Charge]{
		Run: func(_ context.Context, try *claimlock.Try) (Charge, error) {
			charges++
			bank[try.Reference] = newCharge("pi_1", true)
			return bank[try.Reference], nil
		},
		Recover: func(_ context.Context, reference string) (Charge, error) {
			if charge, ok := bank[reference]; ok {
				return charge, nil
			}
			return Charge{}, claimlock.ErrCallNotFound
		},
	}
	checkout := newCheckout(Shop{
		Pay:         func(int) claimlock.Call[Charge] { return pay },
		Transact:    func(_ context.Context, work func(*sql.Tx) error) error { return work(nil) },
		InsertOrder: func(context.Context, *sql.Tx, Charge) (int64, error) { orders++; return orders, nil },
	})
	got, err := claimlocktest.Rehearse(t.Context(), checkout, 4200, claimlocktest.RehearseOptions{})
	if err != nil || charges != 1 || orders != 1 || len(got.ResumerCalls) != 0 {
		t.Errorf("got %+v, %d charges, %d orders and the error %v", got, charges, orders, err)
	}
}

func openCallsPool(databaseURL string) (*sql.DB, error) {
	calls, err := sql.Open("pgx", databaseURL)
	if err != nil {
		return nil, err
	}
	calls.SetMaxOpenConns(4)
	calls.SetMaxIdleConns(4)
	return calls, nil
}

// newProviderClient returns a client that sends each request at most once.
func newProviderClient() *http.Client {
	var protocols http.Protocols
	protocols.SetHTTP1(true)
	return &http.Client{
		Transport:     &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true, Protocols: &protocols},
		CheckRedirect: func(*http.Request, []*http.Request) error { return errors.New("the provider sent a redirect") },
		Timeout:       30 * time.Second,
	}
}

// detectUnsent makes a Run that declares no effect if send asked for a connection and never got one.
// Every request of send must use the context that it is given.
func detectUnsent(send func(ctx context.Context, reference string) (Charge, error)) func(context.Context, *claimlock.Try) (Charge, error) {
	return func(ctx context.Context, try *claimlock.Try) (Charge, error) {
		var asked, connected atomic.Bool
		// A cancellation in mid-request would only hide the outcome. The client's timeout still applies.
		ctx = httptrace.WithClientTrace(context.WithoutCancel(ctx), &httptrace.ClientTrace{
			GetConn: func(string) { asked.Store(true) },
			GotConn: func(httptrace.GotConnInfo) { connected.Store(true) },
		})
		charge, err := send(ctx, try.Reference)
		if err != nil && asked.Load() && !connected.Load() {
			try.SetNoEffect()
		}
		return charge, err
	}
}

func bankCall(client *http.Client, bankURL string, cents int) claimlock.Call[Charge] {
	do := func(request *http.Request) (charge Charge, err error) {
		response, err := client.Do(request)
		if err != nil {
			return charge, err
		}
		defer response.Body.Close()
		switch status := response.StatusCode; {
		case status == http.StatusNotFound && request.Method == http.MethodGet:
			return charge, claimlock.ErrCallNotFound
		case status != http.StatusOK && status != http.StatusPaymentRequired: // A decline is a result.
			return charge, fmt.Errorf("the bank responded %s", response.Status)
		}
		var payment struct{ ID, Status string }
		if err := json.NewDecoder(response.Body).Decode(&payment); err != nil {
			return charge, err
		}
		if payment.ID == "" || payment.Status != "succeeded" && payment.Status != "declined" {
			return charge, fmt.Errorf("charge %q has the status %q", payment.ID, payment.Status)
		}
		return newCharge(payment.ID, payment.Status == "succeeded"), nil
	}
	create := detectUnsent(func(ctx context.Context, reference string) (Charge, error) {
		form := url.Values{"cents": {strconv.Itoa(cents)}, "reference": {reference}}
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, bankURL+"/charges", strings.NewReader(form.Encode()))
		if err != nil {
			return Charge{}, err
		}
		request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		request.Header.Set("Idempotency-Key", reference)
		return do(request)
	})
	return claimlock.Call[Charge]{
		Run: func(ctx context.Context, try *claimlock.Try) (Charge, error) {
			if cents <= 0 {
				try.SetNoEffect()
				return Charge{}, errors.New("the amount must be positive")
			}
			return create(ctx, try)
		},
		Recover: func(ctx context.Context, reference string) (Charge, error) {
			request, err := http.NewRequestWithContext(ctx, http.MethodGet, bankURL+"/charges/"+reference, nil)
			if err != nil {
				return Charge{}, err
			}
			return do(request)
		},
	}
}
