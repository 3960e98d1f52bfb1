package claimlock_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

func httpOptions() claimlock.HTTPOptions {
	return claimlock.HTTPOptions{Shared: true, OnLeaseOver: claimlock.MarkUncertain, OnEvent: func(context.Context, claimlock.Event) {}}
}

func post(handler http.Handler, key string) *httptest.ResponseRecorder {
	r := httptest.NewRequest(http.MethodPost, "/charges", strings.NewReader("amount=100"))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	r.Header.Set("Idempotency-Key", key)
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, r)
	return w
}

// summary is the status, followed by the kind of a problem or by "replayed".
func summary(w *httptest.ResponseRecorder) string {
	result := fmt.Sprint(w.Code)
	if _, rest, ok := strings.Cut(w.Body.String(), "/problems/"); ok {
		kind, _, _ := strings.Cut(rest, `"`)
		result += " " + kind
	}
	if w.Header().Get("Idempotency-Replayed") == "true" {
		result += " replayed"
	}
	return result
}

func TestMiddlewareRejectsUnsafeOptions(t *testing.T) {
	client := newClient(t, claimlock.Config{})
	for name, options := range map[string]claimlock.HTTPOptions{
		"no scope":   {OnLeaseOver: claimlock.TakeOver},
		"two scopes": {OnLeaseOver: claimlock.TakeOver, Shared: true, Scope: func(*http.Request) string { return "u" }},
		"no policy":  {Shared: true},
		"misspelt":   {OnLeaseOver: claimlock.TakeOver, Shared: true, Methods: []string{"PSOT"}},
		"joined":     {OnLeaseOver: claimlock.TakeOver, Shared: true, Methods: []string{"POST,PUT"}},
		"no Restore": {OnLeaseOver: claimlock.TakeOver, Shared: true, StoreAs: func(*http.Request, *claimlock.HTTPResponse) (any, error) { return 1, nil }},
	} {
		if !panics(func() { client.Middleware(options) }) {
			t.Errorf("%s: accepted", name)
		}
	}
}

func TestMiddlewareWithNetHTTPHandlers(t *testing.T) {
	client := newClient(t, claimlock.Config{})
	for name, test := range map[string]struct {
		options      func(*claimlock.HTTPOptions)
		before       func(*http.Request) *http.Request
		handler      http.HandlerFunc
		first, retry string
	}{
		"implicit 200": {first: "200", retry: "200 replayed"},
		"informational status first": {
			handler: func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(103); w.WriteHeader(201) },
			first:   "201", retry: "201 replayed",
		},
		"body shorter than its Content-Length": {
			handler: func(w http.ResponseWriter, _ *http.Request) {
				w.Header().Set("Content-Length", "9")
				fmt.Fprint(w, "a")
			},
			first: "200", retry: "409 response-gone",
		},
		"handler stops at its deadline without a response": {
			options: func(o *claimlock.HTTPOptions) { o.Wait = 10 * time.Second }, // Abandon may continue in the background.
			before: func(r *http.Request) *http.Request {
				ctx, cancel := context.WithTimeout(r.Context(), time.Second)
				t.Cleanup(cancel)
				return r.WithContext(ctx)
			},
			handler: func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
			first:   "504", retry: "409 uncertain",
		},
		"client error without an effect": {
			handler: func(w http.ResponseWriter, r *http.Request) {
				claimlock.ClaimFrom(r.Context()).SetNoEffect()
				w.WriteHeader(400)
			},
			first: "400", retry: "400",
		},
		"form parsed before the middleware": {
			before: func(r *http.Request) *http.Request { _ = r.ParseForm(); return r },
			first:  "500 misconfigured", retry: "500 misconfigured",
		},
		"body over the limit": {
			options: func(o *claimlock.HTTPOptions) { o.MaxBody = 3 },
			first:   "413 body-too-large", retry: "413 body-too-large",
		},
		"no user": {
			options: func(o *claimlock.HTTPOptions) { o.Shared, o.Scope = false, func(*http.Request) string { return "" } },
			first:   "500 misconfigured", retry: "500 misconfigured",
		},
		"inner layer with another scope": {
			handler: client.Middleware(claimlock.HTTPOptions{
				Scope: func(*http.Request) string { return "u" }, OnLeaseOver: claimlock.TakeOver, OnEvent: httpOptions().OnEvent,
			})(http.NotFoundHandler()).ServeHTTP,
			first: "500 misconfigured", retry: "500 misconfigured",
		},
		"user converted from a pointer": {
			options: func(o *claimlock.HTTPOptions) {
				o.Shared, o.Scope = false, func(r *http.Request) string { return fmt.Sprint(&r.Host) }
			},
			first: "500 misconfigured", retry: "500 misconfigured",
		},
		"rejected in-process request after the work": {
			handler: func(w http.ResponseWriter, r *http.Request) {
				inner := client.Middleware(httpOptions())(http.NotFoundHandler())
				inner.ServeHTTP(w, httptest.NewRequestWithContext(r.Context(), http.MethodPost, "/receipts", nil))
			},
			first: "400 key-missing", retry: "400 key-missing replayed",
		},
		"target that is not UTF-8": {
			options: func(o *claimlock.HTTPOptions) { o.FailOpen = true },
			before:  func(r *http.Request) *http.Request { r.RequestURI = "/\xff"; return r },
			first:   "200", retry: "200 replayed",
		},
	} {
		t.Run(name, func(t *testing.T) {
			options := httpOptions()
			if test.options != nil {
				test.options(&options)
			}
			if test.handler == nil {
				test.handler = func(http.ResponseWriter, *http.Request) {}
			}
			protected := client.Middleware(options)(test.handler)
			handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if test.before != nil {
					r = test.before(r)
				}
				protected.ServeHTTP(w, r)
			})
			key := rand.Text()
			if first, retry := summary(post(handler, key)), summary(post(handler, key)); first != test.first || retry != test.retry {
				t.Errorf("got %q then %q, want %q then %q", first, retry, test.first, test.retry)
			}
		})
	}
}

func TestReplayHasTheHandlersHeadersButNotThoseOfOuterMiddleware(t *testing.T) {
	protected := newClient(t, claimlock.Config{}).Middleware(httpOptions())(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Early", "1")
		_, _ = io.Copy(w, r.Body)
		w.Header().Set("X-Late", "ignored by net/http")
	}))
	requests, key := 0, rand.Text()
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests++
		w.Header().Set("X-Request-Id", fmt.Sprint(requests))
		protected.ServeHTTP(w, r)
	})
	post(handler, key)
	replay := post(handler, key)
	want := http.Header{
		"Content-Type": {"text/plain; charset=utf-8"}, "Idempotency-Replayed": {"true"}, "X-Early": {"1"}, "X-Request-Id": {"2"},
	}
	if fmt.Sprint(replay.Header()) != fmt.Sprint(want) || replay.Body.String() != "amount=100" {
		t.Errorf("got %v %q, want %v", replay.Header(), replay.Body, want)
	}
}

func TestUploadsLeaveNoTemporaryFiles(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	files := func() int {
		entries, err := os.ReadDir(os.TempDir())
		must(t, err)
		return len(entries)
	}
	form := "--b\r\nContent-Disposition: form-data; name=f; filename=f\r\n\r\ncontent\r\n--b--\r\n"
	r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(form))
	r.Header = http.Header{"Content-Type": {"multipart/form-data; boundary=b"}, "Idempotency-Key": {rand.Text()}}
	during := 0
	newClient(t, claimlock.Config{}).Middleware(httpOptions())(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		must(t, r.ParseMultipartForm(0))
		during = files()
	})).ServeHTTP(httptest.NewRecorder(), r)
	if during != 1 || files() != 0 {
		t.Errorf("got %d files during the request and %d after, want 1 and 0", during, files())
	}
}

func TestOverloadDoesNotFailOpen(t *testing.T) {
	overloaded, _ := status.New(codes.Unavailable, "").WithDetails(&errdetails.ErrorInfo{Domain: "claimlock", Reason: "OVERLOADED"})
	config, options := withHook(func(context.Context, string) error { return overloaded.Err() }), httpOptions()
	config.CallTimeout, options.FailOpen = 100*time.Millisecond, true
	if got := summary(post(newClient(t, config).Middleware(options)(http.NotFoundHandler()), "k")); got != "503 unavailable" {
		t.Errorf("got %q, want 503 unavailable", got)
	}
}

func TestInnerTimeoutKeepsTheClaimThroughFailedCalls(t *testing.T) {
	var healthy atomic.Bool
	calls, options, key := 0, httpOptions(), rand.Text()
	options.OnLeaseOver = claimlock.TakeOver
	client := newClient(t, withHook(func(_ context.Context, method string) error {
		if calls++; method == "Claim" && calls > 1 && !healthy.Load() {
			return status.Error(codes.Internal, "injected")
		}
		return nil
	}))
	slow := http.HandlerFunc(func(http.ResponseWriter, *http.Request) { <-t.Context().Done() })
	post(client.Middleware(options)(http.TimeoutHandler(slow, 0, "")), key)
	retry := newClient(t, claimlock.Config{}).Middleware(options)(http.NotFoundHandler())
	if got := summary(post(retry, key)); got != "409 in-flight" {
		t.Fatalf("got %q, want 409 in-flight", got)
	}
	healthy.Store(true)
	eventually(t, "an uncertain key", "409 uncertain", func() string { return summary(post(retry, key)) })
}

func TestWaitingDuplicateDoesNotFailOpen(t *testing.T) {
	for _, code := range []codes.Code{codes.Unavailable, codes.Unauthenticated, codes.Internal} {
		t.Run(code.String(), func(t *testing.T) { testWaitingDuplicate(t, code) })
	}
}

func testWaitingDuplicate(t *testing.T, code codes.Code) {
	calls := 0
	config := withHook(func(_ context.Context, method string) error {
		if calls++; calls > 1 {
			return status.Error(code, "injected")
		}
		return nil
	})
	config.CallTimeout = time.Second
	options, key := httpOptions(), rand.Text()
	options.FailOpen, options.Wait = true, 100*time.Millisecond+config.CallTimeout
	duplicate := newClient(t, config).Middleware(options)(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		t.Error("the duplicate ran")
	}))
	post(newClient(t, claimlock.Config{}).Middleware(options)(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		if got := summary(post(duplicate, key)); got != "409 in-flight" {
			t.Errorf("got %q, want 409 in-flight", got)
		}
	})), key)
}

func TestRouteMarks(t *testing.T) {
	client := newClient(t, claimlock.Config{})
	// Each route has what a PUT gets without a key, and the second time with one.
	for pattern, want := range map[string]string{"PUT /a/b": "400 key-missing, 404 replayed", "/a/{id}": "404, 404 replayed", "/a/": "404, 404 replayed"} {
		mux, protect, key := http.NewServeMux(), client.Middleware(httpOptions()), rand.Text()
		mux.Handle(pattern, protect(http.NotFoundHandler()))
		put := func(keys ...string) string {
			w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPut, "/a/b", nil)
			r.Header["Idempotency-Key"] = keys
			mux.ServeHTTP(w, r)
			return summary(w)
		}
		put(key)
		if got := put() + ", " + put(key); got != want {
			t.Errorf("%s: got %q, want %q", pattern, got, want)
		}
	}
}

func TestOnlyRouting307FreesTheKey(t *testing.T) {
	protect := newClient(t, claimlock.Config{}).Middleware(httpOptions())
	for want, locations := range map[string][]string{
		"307":          {"/charges/", "%63harges/", "https://example.com/charges", "//www.example.com/charges"},
		"307 replayed": {"/receipt", "/charges", "http://EXAMPLE.com:80/charges", "/charges/?a", "/charges/#a", "http://[", ""},
	} {
		for _, location := range locations {
			key, handler := rand.Text(), protect(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				w.Header().Set("Location", location)
				w.WriteHeader(307)
			}))
			if post(handler, key); summary(post(handler, key)) != want {
				t.Errorf("%q: want %q", location, want)
			}
		}
	}
}
