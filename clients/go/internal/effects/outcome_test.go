package effects

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/gin-gonic/gin"
	"github.com/labstack/echo/v4"
	echo5 "github.com/labstack/echo/v5"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	claimlock "github.com/claimlock/claimlock/clients/go"
	claimlockecho "github.com/claimlock/claimlock/clients/go/echo"
	claimlockecho5 "github.com/claimlock/claimlock/clients/go/echov5"
	claimlockgin "github.com/claimlock/claimlock/clients/go/gin"
)

func TestUnresolvedDirectCall(t *testing.T) { withEachTimeOut(t, testUnresolvedDirectCall) }

func testUnresolvedDirectCall(t *testing.T, timeOut func(context.Context, *claimlock.Claim) error) {
	ctx := t.Context()
	for name, work := range map[string]func(*testing.T, *claimlock.Claim) error{
		"caught": func(t *testing.T, claim *claimlock.Claim) error {
			expect(t, timeOut(ctx, claim), errTimeout)
			return nil
		},
		"no effect": func(t *testing.T, claim *claimlock.Claim) error {
			expect(t, timeOut(ctx, claim), errTimeout)
			claim.SetNoEffect()
			return errors.New("declined")
		},
		"completed explicitly": func(t *testing.T, claim *claimlock.Claim) error {
			expect(t, timeOut(ctx, claim), errTimeout)
			expect(t, claim.Complete(ctx, nil, claimlock.CompleteOptions{}), errTimeout)
			expect(t, claim.Err(), claimlock.ErrLeaseLost)
			return nil
		},
		"completed during the call": func(t *testing.T, claim *claimlock.Claim) error {
			_, err := claimlock.CallOnce(ctx, claim, db, "charge", charge(func() error {
				expect(t, claim.Complete(ctx, nil, claimlock.CompleteOptions{}), claimlock.ErrInFlight)
				return nil
			}))
			return err
		},
		"recovered panic": func(_ *testing.T, claim *claimlock.Claim) error {
			defer func() { _ = recover() }()
			_, err := claimlock.CallOnce(ctx, claim, db, "charge", charge(func() error { panic("bug") }))
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			request := newRequest()
			for _, want := range []error{claimlock.ErrInFlight, claimlock.ErrUncertain} {
				_, _, err := claimlock.Do(ctx, client, request, func(_ context.Context, claim *claimlock.Claim) (string, error) {
					return "declined", work(t, claim)
				})
				expect(t, err, want)
			}
		})
	}
}

func TestRetryResolvesStep(t *testing.T) {
	for name, want := range map[string]error{"order": nil, "another": claimlock.ErrUsage} {
		ctx, claim := t.Context(), begin(t, client, newRequest())
		expect(t, refusedOnce(t, claim, db), claimlock.ErrUsage)
		expect(t, transact(func(tx *sql.Tx) error {
			_, err := claimlock.Once(ctx, claim, tx, name, func(context.Context, *sql.Tx) (int, error) { return 1, nil })
			return err
		}), nil)
		expect(t, claim.Complete(ctx, nil, claimlock.CompleteOptions{}), want)
	}
}

// An executor hides the driver of its transaction.
type executor struct{ tx *sql.Tx }

func (e executor) QueryText(ctx context.Context, statement string, args ...string) (text string, err error) {
	values := make([]any, len(args))
	for i, arg := range args {
		values[i] = arg
	}
	err = e.tx.QueryRowContext(ctx, statement, values...).Scan(&text)
	return text, err
}

func TestTransactionOutsideTheClaim(t *testing.T) {
	var tx *sql.Tx
	place := func(ctx context.Context, claim *claimlock.Claim) {
		tx = must(db.BeginTx(t.Context(), nil))
		must(claimlock.Once(ctx, claim, executor{tx}, "order", func(context.Context, executor) (int, error) { return 1, nil }))
	}
	for _, want := range []error{claimlock.ErrUsage, nil} {
		claim := begin(t, client, newRequest())
		if place(t.Context(), claim); want == nil {
			expect(t, tx.Commit(), nil)
		}
		expect(t, claim.Complete(t.Context(), nil, claimlock.CompleteOptions{}), want)
	}

	key, protect := newRequest().Key, client.Middleware(claimlock.HTTPOptions{Shared: true, OnLeaseOver: claimlock.MarkUncertain})
	app := protect(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { place(r.Context(), claimlock.ClaimFrom(r.Context())) }))
	if first, retry := post(app, "/", key), post(app, "/", key); !strings.Contains(first, "misconfigured") || retry != "uncertain" {
		t.Errorf("got %q, then %q", first, retry)
	}
}

func TestPendingUnderMiddleware(t *testing.T) { withEachTimeOut(t, testPendingUnderMiddleware) }

func testPendingUnderMiddleware(t *testing.T, timeOut func(context.Context, *claimlock.Claim) error) {
	var reported error
	options := claimlock.HTTPOptions{
		Shared: true, OnLeaseOver: claimlock.MarkUncertain, MaxResponse: 100,
		OnEvent: func(_ context.Context, event claimlock.Event) { reported = event.Err },
	}
	call := func(r *http.Request) error { return timeOut(r.Context(), claimlock.ClaimFrom(r.Context())) }
	decline := func(body string) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_ = call(r)
			http.Error(w, body, http.StatusPaymentRequired)
		})
	}

	// In each framework, /error leaves the response to outer middleware.
	e := echo.New()
	e.HTTPErrorHandler = func(error, echo.Context) {}
	e.Use(func(next echo.HandlerFunc) echo.HandlerFunc {
		return func(c echo.Context) error {
			if next(c) != nil {
				return c.String(402, "declined")
			}
			return nil
		}
	}, claimlockecho.Middleware(client, options))
	e.POST("/caught", echo.WrapHandler(decline("declined")))
	e.POST("/error", func(c echo.Context) error { return call(c.Request()) })

	e5 := echo5.New()
	e5.HTTPErrorHandler = func(*echo5.Context, error) {}
	e5.Use(func(next echo5.HandlerFunc) echo5.HandlerFunc {
		return func(c *echo5.Context) error {
			if next(c) != nil {
				return c.String(402, "declined")
			}
			return nil
		}
	}, claimlockecho5.Middleware(client, options))
	e5.POST("/caught", echo5.WrapHandler(decline("declined")))
	e5.POST("/error", func(c *echo5.Context) error { return call(c.Request()) })

	gin.SetMode(gin.TestMode)
	g := gin.New()
	g.Use(func(c *gin.Context) {
		if c.Next(); len(c.Errors) > 0 {
			c.String(402, "declined")
		}
	}, claimlockgin.Middleware(client, options))
	g.POST("/caught", gin.WrapH(decline("declined")))
	g.POST("/error", func(c *gin.Context) { _ = c.Error(call(c.Request)) })

	for _, test := range []struct {
		app        http.Handler
		path, want string
	}{
		{e, "/caught", "in-flight"}, {e, "/error", "in-flight"},
		{e5, "/caught", "in-flight"}, {e5, "/error", "in-flight"},
		{g, "/caught", "in-flight"}, {g, "/error", "in-flight"},
		{client.Middleware(options)(decline(strings.Repeat("x", 200))), "/streamed", "aborted"},
	} {
		key := newRequest().Key
		first := post(test.app, test.path, key)
		expect(t, reported, errTimeout)
		if retry := post(test.app, test.path, key); first != test.want || retry != "uncertain" {
			t.Errorf("%T %s: got %q, then %q", test.app, test.path, first, retry)
		}
	}
}

// post returns the kind of a 409 problem, "aborted", or any other response's body.
func post(app http.Handler, path, key string) (result string) {
	defer func() {
		if recover() == http.ErrAbortHandler {
			result = "aborted"
		}
	}()
	w, r := httptest.NewRecorder(), httptest.NewRequest("POST", path, nil)
	r.Header.Set("Idempotency-Key", key)
	app.ServeHTTP(w, r)
	var problem claimlock.Problem
	if json.Unmarshal(w.Body.Bytes(), &problem) != nil || w.Code != 409 {
		return w.Body.String()
	}
	return strings.TrimPrefix(problem.Type, "https://claimlock.io/problems/")
}

func TestPendingUnderInterceptor(t *testing.T) { withEachTimeOut(t, testPendingUnderInterceptor) }

func testPendingUnderInterceptor(t *testing.T, timeOut func(context.Context, *claimlock.Claim) error) {
	var reported error
	info := &grpc.UnaryServerInfo{FullMethod: health.Health_Check_FullMethodName}
	intercept := client.UnaryServerInterceptor(claimlock.GRPCOptions{
		Methods: []string{info.FullMethod}, Shared: true, OnLeaseOver: claimlock.MarkUncertain,
		OnEvent: func(_ context.Context, event claimlock.Event) { reported = errors.Join(reported, event.Err) },
	})
	ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("idempotency-key", newRequest().Key))
	for _, want := range []codes.Code{codes.Aborted, codes.FailedPrecondition} {
		_, err := intercept(ctx, &health.HealthCheckRequest{}, info, func(ctx context.Context, _ any) (any, error) {
			_ = timeOut(ctx, claimlock.ClaimFrom(ctx))
			return nil, status.Error(codes.PermissionDenied, "declined")
		})
		if status.Code(err) != want {
			t.Errorf("got %v, want %v", err, want)
		}
	}
	expect(t, reported, errTimeout)
}
