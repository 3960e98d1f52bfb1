package frameworks

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	gintimeout "github.com/gin-contrib/timeout"
	"github.com/gin-gonic/gin"
	chimiddleware "github.com/go-chi/chi/v5/middleware"
	"github.com/labstack/echo/v4"
	"github.com/labstack/echo/v4/middleware"
	echo5 "github.com/labstack/echo/v5"
	middleware5 "github.com/labstack/echo/v5/middleware"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/claimlocktest"
	claimlockecho "github.com/claimlock/claimlock/clients/go/echo"
	claimlockecho5 "github.com/claimlock/claimlock/clients/go/echov5"
	claimlockgin "github.com/claimlock/claimlock/clients/go/gin"
)

const limit = 3 * time.Second

// An arrangement puts a timeout and the middleware around a handler.
type arrangement = func(http.Handler) http.Handler

func onMux(outer, inner arrangement) arrangement {
	return func(h http.Handler) http.Handler {
		mux := http.NewServeMux()
		mux.Handle("POST /", inner(h))
		return outer(mux)
	}
}

func onEcho(chain ...echo.MiddlewareFunc) arrangement {
	return func(h http.Handler) http.Handler {
		e := echo.New()
		e.POST("/", echo.WrapHandler(h), chain...)
		return e
	}
}

func onEcho5(chain ...echo5.MiddlewareFunc) arrangement {
	return func(h http.Handler) http.Handler {
		e := echo5.New()
		e.POST("/", echo5.WrapHandler(h), chain...)
		return e
	}
}

func onGin(chain ...gin.HandlerFunc) arrangement {
	return func(h http.Handler) http.Handler {
		g := gin.New()
		g.Use(chain...).POST("/", gin.WrapH(h))
		return g
	}
}

func ginDeadline(c *gin.Context) {
	ctx, cancel := context.WithTimeout(c.Request.Context(), limit)
	defer cancel()
	c.Request = c.Request.WithContext(ctx)
	c.Next()
}

func saveWriter(c *gin.Context) { c.Set("writer", c.Writer) }

// gin-contrib/timeout copies the context without a lock, which races with any middleware that sets c.Request.
// synchronize takes the mutexes that it uses just before and after that.
func synchronize(c *gin.Context) {
	_, _ = c.MustGet("writer").(io.Writer).Write(nil)
	c.Next()
	c.Set("writer", nil)
}

func TestTimeouts(t *testing.T) {
	gin.SetMode(gin.TestMode)
	client, options := claimlocktest.NewClient(t), claimlock.HTTPOptions{Shared: true, OnLeaseOver: claimlock.TakeOver}
	options.Wait = 20 * time.Second // After a timeout, the claim may end in the background. Its lease is 30 s.
	plain, forGin := client.Middleware(options), claimlockgin.Middleware(client, options)
	forEcho, forEcho5 := claimlockecho.Middleware(client, options), claimlockecho5.Middleware(client, options)
	standard := func(h http.Handler) http.Handler { return http.TimeoutHandler(h, limit, "") }
	chi, ginTimeout := chimiddleware.Timeout(limit), gintimeout.New(gintimeout.WithTimeout(limit))
	//lint:ignore SA1019 Applications still use it.
	echoTimeout := middleware.TimeoutWithConfig(middleware.TimeoutConfig{Timeout: limit})

	var cases sync.WaitGroup
	defer cases.Wait()
	for name, test := range map[string]struct {
		arrange arrangement
		first   int
		retry   string
	}{
		"TimeoutHandler inside":       {func(h http.Handler) http.Handler { return plain(standard(h)) }, 503, "uncertain"},
		"TimeoutHandler behind a mux": {onMux(plain, standard), 503, "uncertain"},
		"TimeoutHandler in between":   {onMux(plain, onMux(standard, plain)), 503, "uncertain"},
		"chi inside":                  {onMux(plain, chi), 200, "charged"},
		"chi outside":                 {onMux(chi, plain), 200, "charged"},
		"Echo Timeout inside":         {onEcho(forEcho, echoTimeout), 503, "uncertain"},
		"Echo ContextTimeout inside":  {onEcho(forEcho, middleware.ContextTimeout(limit)), 200, "charged"},
		"Echo ContextTimeout outside": {onEcho(middleware.ContextTimeout(limit), forEcho), 200, "charged"},
		"Echo v5 inside":              {onEcho5(forEcho5, middleware5.ContextTimeout(limit)), 200, "charged"},
		"Echo v5 outside":             {onEcho5(middleware5.ContextTimeout(limit), forEcho5), 200, "charged"},
		"Gin inside":                  {onGin(forGin, ginTimeout), 408, "uncertain"},
		"Gin outside":                 {onGin(ginTimeout, saveWriter, forGin, synchronize), 408, "charged"},
	} {
		cases.Go(func() {
			var runs atomic.Int32
			responded, done := context.WithTimeout(t.Context(), 2*limit) // Some timeouts wait for the handler.
			defer done()
			handler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				if runs.Add(1) == 1 {
					http.Error(w, "the handler's own failure", http.StatusServiceUnavailable)
					return
				}
				<-responded.Done()
				_, _ = io.WriteString(w, "charged")
			})
			app, replica := test.arrange(handler), test.arrange(handler) // Echo's Timeout races with its app's next request.
			own, first, retry := post(app, name), post(app, name), post(replica, name)
			if own.Code != 503 || first.Code != test.first || !strings.Contains(retry.Body.String(), test.retry) || runs.Load() != 2 {
				t.Errorf("%s: got %d, %d and %q after %d runs", name, own.Code, first.Code, retry.Body, runs.Load())
			}
		})
	}
	cases.Go(func() { testReusedEchoContext(t, echoTimeout, forEcho) })

	for name, test := range map[string]struct {
		arrange     arrangement
		retry, runs int
	}{
		"stops, chi outside":    {onMux(chi, plain), 504, 2},
		"stops, chi inside":     {onMux(plain, chi), 504, 2},
		"stops, Echo inside":    {onEcho(forEcho, middleware.ContextTimeout(limit)), 409, 1},
		"stops, Echo v5 inside": {onEcho5(forEcho5, middleware5.ContextTimeout(limit)), 409, 1},
		"stops, Gin inside":     {onGin(forGin, ginDeadline), 409, 1},
	} {
		cases.Go(func() {
			runs := 0
			app := test.arrange(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { runs++; <-r.Context().Done() }))
			if first, retry := post(app, name), post(app, name); first.Code != 504 || retry.Code != test.retry || runs != test.runs {
				t.Errorf("%s: got %d and %d after %d runs", name, first.Code, retry.Code, runs)
			}
		})
	}
}

// After an outer Timeout has responded, Echo resets the running handler's context for another request.
func testReusedEchoContext(t *testing.T, timeout, protect echo.MiddlewareFunc) {
	e, gate, ended := echo.New(), make(chan struct{}), make(chan struct{})
	slow := protect(func(c echo.Context) error {
		gate <- struct{}{}
		<-gate
		return c.NoContent(http.StatusCreated)
	})
	post(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := e.NewContext(r, w)
		_ = timeout(func(c echo.Context) error { defer close(ended); return slow(c) })(c)
		<-gate
		c.Reset(r, httptest.NewRecorder())
		close(gate)
		<-ended
	}), "reused")
	if got := post(onEcho(protect)(http.NotFoundHandler()), "reused"); got.Code != 409 {
		t.Errorf("Echo Timeout outside: the retry ran, and got %d", got.Code)
	}
}

func post(app http.Handler, key string) *httptest.ResponseRecorder {
	w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", nil)
	r.Header.Set("Idempotency-Key", fmt.Sprintf("%q", key))
	app.ServeHTTP(w, r)
	return w
}
