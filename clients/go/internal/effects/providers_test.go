package effects

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"syscall"
	"testing"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// A mockProvider serves both recipes. It charges on every POST, even one with a known idempotency key.
type mockProvider struct {
	*httptest.Server
	mu         sync.Mutex
	references []string // One for each charge.
	declines   bool
	fault      http.HandlerFunc // Replaces the response to the first charge.
}

func (p *mockProvider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	charge := `{"id": "pi_1", "status": "succeeded"}`
	if p.declines {
		charge = `{"id": "pi_1", "status": "requires_payment_method", "last_payment_error": {"type": "card_error"}, "declined": true}`
	}
	_ = r.ParseForm()
	isKnown := len(p.references) > 0 && strings.Contains(r.URL.String(), p.references[0])
	isStripe := strings.HasPrefix(r.URL.Path, "/v1/")
	switch {
	case r.Method == "GET" && isStripe && isKnown:
		fmt.Fprintf(w, `{"data": [%s]}`, charge)
	case r.Method == "GET" && isStripe:
		fmt.Fprint(w, `{"data": []}`)
	case r.Method == "GET" && isKnown:
		fmt.Fprint(w, charge)
	case r.Method == "GET":
		w.WriteHeader(http.StatusNotFound)
	default:
		p.references = append(p.references, r.Form.Get("reference")+r.Form.Get("metadata[reference]"))
		if p.fault != nil && len(p.references) == 1 {
			p.fault(w, r)
			return
		}
		if p.declines {
			w.WriteHeader(http.StatusPaymentRequired)
			if isStripe {
				charge = `{"error": {"type": "card_error", "payment_intent": ` + charge + `}}`
			}
		}
		fmt.Fprint(w, charge)
	}
}

// closedURL returns an address that refuses connections. An outgoing connection holds its port, so no server can take it.
func (p *mockProvider) closedURL(t *testing.T) string {
	conn := must(net.Dial("tcp", p.Listener.Addr().String()))
	t.Cleanup(func() { _ = conn.Close() })
	return "http://" + conn.LocalAddr().String()
}

func reset(w http.ResponseWriter, _ *http.Request) {
	conn, _, _ := http.NewResponseController(w).Hijack()
	_ = conn.(*net.TCPConn).SetLinger(0)
	_ = conn.Close()
}

// naively takes a refused connection for proof that nothing was sent.
func naively(call claimlock.Call[Charge]) claimlock.Call[Charge] {
	run := call.Run
	call.Run = func(ctx context.Context, try *claimlock.Try) (Charge, error) {
		charge, err := run(ctx, try)
		if errors.Is(err, syscall.ECONNREFUSED) {
			try.SetNoEffect()
		}
		return charge, err
	}
	return call
}

func TestBankRecipe(t *testing.T) {
	testRecipe(t, func(client *http.Client, url string) claimlock.Call[Charge] { return bankCall(client, url, 100) })
}

// testRecipe makes two attempts of each case. Only the first has the fault.
func testRecipe(t *testing.T, recipe func(client *http.Client, url string) claimlock.Call[Charge]) {
	for _, test := range []struct {
		fault           string
		reused, control bool
		first           error
		charges         int
	}{
		{fault: "none", charges: 1},
		{fault: "declines", charges: 1},
		{fault: "refuses", first: syscall.ECONNREFUSED, charges: 1},
		{fault: "resets", first: claimlock.ErrInFlight, charges: 1},
		{fault: "resets", reused: true, first: claimlock.ErrInFlight, charges: 1},
		{fault: "resets", reused: true, control: true, charges: 2},
		{fault: "redirects", first: claimlock.ErrInFlight, charges: 1},
		{fault: "redirects", control: true, first: syscall.ECONNREFUSED, charges: 2},
	} {
		t.Run(fmt.Sprintf("%s,reused=%t,control=%t", test.fault, test.reused, test.control), func(t *testing.T) {
			provider := &mockProvider{declines: test.fault == "declines"}
			provider.Server = httptest.NewServer(provider)
			defer provider.Close()
			firstURL, closed := provider.URL, provider.closedURL(t)
			switch test.fault {
			case "refuses":
				firstURL = closed
			case "resets":
				provider.fault = reset
			case "redirects":
				provider.fault = http.RedirectHandler(closed, http.StatusTemporaryRedirect).ServeHTTP
			}
			httpClient := newProviderClient()
			if test.control {
				httpClient = provider.Client() // It has net/http's defaults.
			}
			if test.reused {
				_, err := recipe(httpClient, provider.URL).Recover(t.Context(), "unknown")
				expect(t, err, claimlock.ErrCallNotFound)
			}
			request := claimlock.Request{Key: rand.Text()}
			attempt := func(url string) (Charge, error) {
				claim, call := begin(t, client, request), recipe(httpClient, url)
				defer claim.Abandon(t.Context(), claimlock.AbandonOptions{})
				if test.control {
					call = naively(call)
				}
				return claimlock.CallOnce(t.Context(), claim, db, "charge", call)
			}
			_, err := attempt(firstURL)
			expect(t, err, test.first)
			charge, err := attempt(provider.URL)
			expect(t, err, nil)
			provider.mu.Lock()
			defer provider.mu.Unlock()
			if len(provider.references) != test.charges || charge != (Charge{ID: "pi_1", Declined: provider.declines}) {
				t.Errorf("got %+v after %d charges, want %d", charge, len(provider.references), test.charges)
			}
		})
	}
}
