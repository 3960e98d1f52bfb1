package effects

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

type recipe func(client *http.Client, url string, cents int) claimlock.Call[Charge]

func attemptCheckout(t *testing.T, key string, pay claimlock.Call[Charge]) string {
	shop := newShop(db, db, nil)
	shop.Pay = func(int) claimlock.Call[Charge] { return pay }
	claim := begin(t, client, claimlock.Request{Key: key, OnLeaseOver: claimlock.TakeOver})
	defer claim.Abandon(t.Context(), claimlock.AbandonOptions{})
	switch order, err := newCheckout(shop).Run(t.Context(), claim, db, 100); {
	case errors.Is(err, claimlock.ErrInFlight):
		return "pending"
	case err != nil:
		return "no effect"
	case order == 0:
		return "declined"
	}
	return "ordered"
}

// checkReplies runs the shared table of provider replies, or one row of it, on the page's checkout, and returns the report.
func checkReplies(t *testing.T, provider string, pay recipe, httpClient *http.Client, reply ...string) (report string) {
	arguments := append([]string{"../../../../tests/system/effects/recipe_provider.py", "go", provider, databaseURL}, reply...)
	child := exec.CommandContext(t.Context(), "python3", arguments...)
	child.Stderr = os.Stderr
	stdin, lines := must(child.StdinPipe()), bufio.NewScanner(must(child.StdoutPipe()))
	expect(t, child.Start(), nil)
	for lines.Scan() {
		if strings.HasPrefix(lines.Text(), "http") {
			words := strings.Fields(lines.Text())
			must(fmt.Fprintln(stdin, attemptCheckout(t, words[1], pay(httpClient, words[0], must(strconv.Atoi(words[2]))))))
		} else {
			report += lines.Text() + "\n"
		}
	}
	expect(t, errors.Join(lines.Err(), child.Wait()), nil)
	return report
}

// naively takes a refused connection for proof that nothing was sent.
func naively(pay recipe) recipe {
	return func(client *http.Client, url string, cents int) claimlock.Call[Charge] {
		call := pay(client, url, cents)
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
}

func testRecipe(t *testing.T, provider string, pay recipe) {
	if report := checkReplies(t, provider, pay, newProviderClient()); report != "ok\n" {
		t.Error(report)
	}
	// The controls have net/http's defaults, which resend on a reused connection and follow redirects.
	for _, reply := range []string{"Reset", "Redirect to a closed port"} {
		report := checkReplies(t, provider, naively(pay), &http.Client{Transport: &http.Transport{}}, reply)
		if !strings.Contains(report, "2 charges") {
			t.Errorf("the control for %q did not charge twice: %s", reply, report)
		}
	}
}

func TestBankRecipe(t *testing.T) { testRecipe(t, "bank", bankCall) }
