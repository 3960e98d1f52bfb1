package frameworks

import (
	"crypto/rand"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"

	"github.com/gin-gonic/gin"
	"github.com/labstack/echo/v4"
	echo5 "github.com/labstack/echo/v5"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/claimlocktest"
	claimlockecho "github.com/claimlock/claimlock/clients/go/echo"
	claimlockecho5 "github.com/claimlock/claimlock/clients/go/echov5"
	claimlockgin "github.com/claimlock/claimlock/clients/go/gin"
)

func wanted(r *http.Request) int { return must(strconv.Atoi(r.Header.Get("X-Status"))) }

func refuse(w http.ResponseWriter, r *http.Request) { w.WriteHeader(wanted(r)) }
func refuseEcho(c echo.Context) error               { return echo.NewHTTPError(wanted(c.Request())) }
func refuseEcho5(c *echo5.Context) error            { return echo5.NewHTTPError(wanted(c.Request()), "") }
func refuseGin(c *gin.Context)                      { c.AbortWithStatus(wanted(c.Request)) }

// Only a 401 or 429 from the handler's own body follows the policy. One from a layer before it frees the key.
func TestRefusals(t *testing.T) {
	client, options := claimlocktest.NewClient(t), claimlock.HTTPOptions{Shared: true, OnLeaseOver: claimlock.MarkUncertain}
	protect := client.Middleware(options)
	limiter := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { refuse(w, r) })

	mux := http.NewServeMux()
	mux.Handle("/body", protect(http.HandlerFunc(refuse)))
	mux.Handle("/nested/body", protect(protect(http.HandlerFunc(refuse))))
	mux.Handle("/limiter", protect(limiter))
	mux.Handle("/decorator", protect(http.HandlerFunc(limiter.ServeHTTP))) // A method value, as chi passes.

	e, markEcho := echo.New(), claimlockecho.Route(client, options)
	limitEcho := func(echo.HandlerFunc) echo.HandlerFunc { return func(c echo.Context) error { return refuseEcho(c) } }
	e.POST("/body", refuseEcho, markEcho)
	e.Group("/nested", markEcho).POST("/body", refuseEcho, markEcho)
	e.POST("/limiter", refuseEcho, markEcho, limitEcho)
	e.POST("/decorator", limitEcho(refuseEcho), markEcho)

	e5, markEcho5 := echo5.New(), claimlockecho5.Route(client, options)
	limitEcho5 := func(echo5.HandlerFunc) echo5.HandlerFunc {
		return func(c *echo5.Context) error { return refuseEcho5(c) }
	}
	e5.POST("/body", refuseEcho5, markEcho5)
	e5.Group("/nested", markEcho5).POST("/body", refuseEcho5, markEcho5)
	e5.POST("/limiter", refuseEcho5, markEcho5, limitEcho5)
	e5.POST("/decorator", limitEcho5(refuseEcho5), markEcho5)

	gin.SetMode(gin.TestMode)
	g := gin.New()
	g.Use(claimlockgin.Middleware(client, options))
	g.POST("/body", refuseGin)
	g.POST("/nested/body", claimlockgin.Route(client, options), refuseGin)
	g.POST("/limiter", func(c *gin.Context) { c.AbortWithStatus(wanted(c.Request)) }, refuseGin)
	g.POST("/decorator", gin.WrapH(limiter))

	for _, app := range []http.Handler{mux, e, e5, g} {
		for _, path := range []string{"/body", "/nested/body", "/limiter", "/decorator"} {
			for _, status := range []int{401, 429} {
				key, retry := rand.Text(), status
				if strings.HasSuffix(path, "/body") {
					retry = http.StatusConflict
				}
				for _, want := range []int{status, retry} {
					w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, path, nil)
					r.Header = http.Header{"Idempotency-Key": {key}, "X-Status": {strconv.Itoa(status)}}
					if app.ServeHTTP(w, r); w.Code != want || w.Header()["Idempotency-Replayed"] != nil {
						t.Errorf("%T %s: got %d %v, want %d", app, path, w.Code, w.Header(), want)
					}
				}
			}
		}
	}
}
