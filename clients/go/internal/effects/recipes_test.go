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
	"time"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// Shown in docs/steps.md from here on.

type Charge struct {
	ID       string `json:"id"`
	Declined bool   `json:"declined"`
}

func checkout(ctx context.Context, claim *claimlock.Claim, db, calls *sql.DB, call claimlock.Call[Charge]) (orderID int64, err error) {
	charge, err := claimlock.CallOnce(ctx, claim, calls, "charge", call)
	if err != nil || charge.Declined {
		return 0, err
	}
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return 0, err
	}
	defer tx.Rollback()
	orderID, err = claimlock.Once(ctx, claim, tx, "order", func(ctx context.Context, tx *sql.Tx) (id int64, err error) {
		err = tx.QueryRowContext(ctx, "INSERT INTO orders (charge) VALUES ($1) RETURNING id", charge.ID).Scan(&id)
		return id, err
	}, claimlock.IdleTimeout(time.Minute))
	if err != nil {
		return 0, err
	}
	return orderID, tx.Commit() // In a handler, respond 5xx if this fails: the order may exist.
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
		if err = json.NewDecoder(response.Body).Decode(&charge); err == nil && charge.ID == "" {
			err = errors.New("the bank's response has no ID")
		}
		return charge, err
	}
	return claimlock.Call[Charge]{
		Run: detectUnsent(func(ctx context.Context, reference string) (Charge, error) {
			form := url.Values{"cents": {strconv.Itoa(cents)}, "reference": {reference}}
			request, err := http.NewRequestWithContext(ctx, http.MethodPost, bankURL+"/charges", strings.NewReader(form.Encode()))
			if err != nil {
				return Charge{}, err
			}
			request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
			request.Header.Set("Idempotency-Key", reference)
			return do(request)
		}),
		Recover: func(ctx context.Context, reference string) (Charge, error) {
			request, err := http.NewRequestWithContext(ctx, http.MethodGet, bankURL+"/charges/"+reference, nil)
			if err != nil {
				return Charge{}, err
			}
			return do(request)
		},
	}
}
