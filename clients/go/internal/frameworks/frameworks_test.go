package frameworks

import (
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"github.com/gin-gonic/gin"
	"github.com/labstack/echo/v4"
	"github.com/labstack/echo/v4/middleware"
	echo5 "github.com/labstack/echo/v5"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/claimlocktest"
	claimlockecho "github.com/claimlock/claimlock/clients/go/echo"
	claimlockecho5 "github.com/claimlock/claimlock/clients/go/echov5"
	claimlockgin "github.com/claimlock/claimlock/clients/go/gin"
)

// swapped redirects only the methods of net/http, as the common Gin wrappers do.
type swapped struct {
	gin.ResponseWriter
	to http.ResponseWriter
}

func (s swapped) Header() http.Header            { return s.to.Header() }
func (s swapped) WriteHeader(status int)         { s.to.WriteHeader(status) }
func (s swapped) Write(data []byte) (int, error) { return s.to.Write(data) }

func TestFrameworks(t *testing.T) {
	client, options := claimlocktest.NewClient(t), claimlock.HTTPOptions{Shared: true, OnLeaseOver: claimlock.MarkUncertain}
	plain := client.Middleware(options)
	silent := plain(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))

	e := echo.New()
	e.Logger.SetOutput(io.Discard)
	e.Use(middleware.Recover())
	e.HTTPErrorHandler = func(err error, c echo.Context) { e.DefaultHTTPErrorHandler(err, c); fmt.Fprint(c.Response(), "footer") }
	for path, h := range map[string]echo.HandlerFunc{
		"/error":    func(echo.Context) error { return echo.NewHTTPError(402) },
		"/panic":    func(echo.Context) error { panic("bug") },
		"/redirect": func(c echo.Context) error { return c.Redirect(308, "/receipt") },
	} {
		e.Group("", claimlockecho.Middleware(client, options)).Any(path, h, claimlockecho.Route(client, options))
		e.POST("/wrapped"+path, h, echo.WrapMiddleware(plain))
		e.POST("/goroutine"+path, h, echo.WrapMiddleware(func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				var wg sync.WaitGroup
				wg.Go(func() { plain(next).ServeHTTP(w, r) })
				wg.Wait()
			})
		}))
	}
	e.POST("/mounted", echo.WrapHandler(silent))

	e5, decline := echo5.New(), func(*echo5.Context) error { return echo5.NewHTTPError(402, "declined") }
	e5.PUT("/error", decline, claimlockecho5.Route(client, options))
	e5.Any("/wrapped/error", decline, echo5.WrapMiddleware(plain))

	gin.SetMode(gin.TestMode)
	g := gin.New()
	g.Use(gin.RecoveryWithWriter(io.Discard), func(c *gin.Context) {
		c.Set("user", "ann")
		if c.Next(); len(c.Errors) > 0 {
			c.String(402, "declined")
		}
	})
	options.Shared, options.Scope = false, func(r *http.Request) string { return claimlockgin.Context(r).GetString("user") }
	wrap := func(c *gin.Context) {
		plain(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			if c.Param("how") == "swap" {
				c.Writer = swapped{c.Writer, w}
			}
			c.Next()
		})).ServeHTTP(c.Writer, c.Request)
		c.Abort()
	}
	for path, h := range map[string]gin.HandlerFunc{
		"/json":     func(c *gin.Context) { c.Status(202); c.JSON(201, rand.Text()) },
		"/status":   func(c *gin.Context) { c.Status(204) },
		"/bind":     func(c *gin.Context) { _ = c.BindJSON(new(int)) },
		"/abort":    func(c *gin.Context) { c.AbortWithStatus(402) },
		"/error":    func(c *gin.Context) { _ = c.Error(io.EOF) },
		"/panic":    func(*gin.Context) { panic("bug") },
		"/redirect": func(c *gin.Context) { c.Redirect(308, "/receipt") },
	} {
		g.Group("", claimlockgin.Middleware(client, options)).Any(path, claimlockgin.Route(client, options), h)
		g.POST("/wrapped/:how"+path, wrap, h)
	}
	g.POST("/mounted", gin.WrapH(silent))

	// Each case has a request, its status, and what a retry gets.
	for app, cases := range map[http.Handler][]string{
		e: {
			"POST /error 402 replay", "PUT /error 402 replay", "GET /error 402 footer", "POST /panic 500 uncertain",
			"POST /redirect 308 replay", "POST /mounted 200 replay", "POST /goroutine/error 402 response-gone",
			"POST /wrapped/error 402 response-gone", "POST /wrapped/panic 500 uncertain",
		},
		e5: {"PUT /error 402 replay", "POST /wrapped/error 402 response-gone", "PUT /wrapped/error 402 response-gone"},
		g: {
			"POST /json 201 replay", "DELETE /status 204 replay", "POST /abort 402 replay", "POST /error 402 uncertain",
			"POST /panic 500 uncertain", "POST /bind 400 replay", "POST /redirect 308 replay", "POST /mounted 200 replay",
			"POST /wrapped/keep/json 201 response-gone", "POST /wrapped/keep/status 204 response-gone",
			"POST /wrapped/keep/error 402 response-gone", "POST /wrapped/swap/error 402 response-gone",
			"POST /wrapped/swap/json 201 replay", "POST /wrapped/swap/abort 402 replay", "POST /wrapped/swap/panic 500 uncertain",
		},
	} {
		for _, test := range cases {
			words, key := strings.Fields(test), rand.Text()
			send := func() (text string, replayed bool) {
				w, r := httptest.NewRecorder(), httptest.NewRequest(words[0], words[1], nil)
				r.Header.Set("Idempotency-Key", key)
				app.ServeHTTP(w, r)
				header := w.Result().Header
				return fmt.Sprintln(w.Code, header.Get("Content-Type"), header.Get("Location"), w.Body), header.Get("Idempotency-Replayed") != ""
			}
			first, _ := send()
			retry, replayed := send()
			if replayed && retry == first {
				retry = "replay"
			}
			if !strings.HasPrefix(first, words[2]) || !strings.Contains(retry, words[3]) {
				t.Errorf("%T %s: got %q, then %q", app, test, first, retry)
			}
		}
	}
}
