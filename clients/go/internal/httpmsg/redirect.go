package httpmsg

import (
	"cmp"
	"net/http"
	"net/url"
	"strings"
)

// IsRoutingRedirect matches a 308, and a 307 that changes only the URL's trailing slash, scheme or host. Any other
// 307 may follow the work.
func IsRoutingRedirect(r *http.Request, status int, header http.Header) bool {
	if status != http.StatusTemporaryRedirect {
		return status == http.StatusPermanentRedirect
	}
	from, to := endpoints(r, header)
	return to != nil && !strings.Contains(header.Get("Location"), "#") && query(from) == query(to) &&
		strings.TrimSuffix(from.Path, "/") == strings.TrimSuffix(to.Path, "/") &&
		(from.Path != cmp.Or(to.Path, "/") || origin(from) != origin(to))
}

// ChangesTarget reports whether Location has another path or query than the request.
func ChangesTarget(r *http.Request, header http.Header) bool {
	from, to := endpoints(r, header)
	return to != nil && from.RequestURI() != to.RequestURI()
}

// endpoints returns the request's URL as its caller sees it, and the response's only Location or nil.
func endpoints(r *http.Request, header http.Header) (from, to *url.URL) {
	from, err := url.ParseRequestURI(requestTarget(r))
	if err != nil || len(header["Location"]) != 1 {
		return nil, nil
	}
	from.Scheme, from.Host = "http", r.Host
	if r.TLS != nil || strings.HasPrefix(r.Header.Get("X-Forwarded-Proto"), "https") {
		from.Scheme = "https"
	}
	to, _ = from.Parse(header.Get("Location"))
	return from, to
}

func query(u *url.URL) string {
	decoded, _ := url.PathUnescape(u.RawQuery)
	return cmp.Or(decoded, u.RawQuery)
}

func origin(u *url.URL) string {
	defaultPort := map[string]string{"http": ":80", "https": ":443"}[u.Scheme]
	return u.Scheme + "://" + strings.TrimSuffix(strings.ToLower(u.Host), defaultPort)
}
