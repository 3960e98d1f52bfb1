package httpmsg

import (
	"bytes"
	"compress/gzip"
	"compress/zlib"
	"io"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

const maxDecoded = 32 << 20

// Hop-by-hop headers, and those that are valid only for the original response.
var notStored = []string{
	"connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "proxy-connection", "te", "trailer",
	"transfer-encoding", "upgrade", "content-length", "date", "idempotency-replayed",
}

var credentialHeaders = []string{
	"set-cookie", "set-cookie2", "authorization", "authentication-info", "proxy-authentication-info", "x-auth-token",
}

func isCredential(name string) bool { return slices.Contains(credentialHeaders, strings.ToLower(name)) }

// WithoutCredentials returns a copy of the response without the headers that only the first caller may receive.
func WithoutCredentials(response *pb.StoredResponse) *pb.StoredResponse {
	if response == nil {
		return nil
	}
	headers := slices.DeleteFunc(slices.Clone(response.Headers), func(h *pb.Header) bool { return isCredential(h.GetName()) })
	return &pb.StoredResponse{Status: response.Status, Headers: headers, Body: response.Body}
}

// StoredHeaders selects the headers to replay. Those that are unchanged since before belong to outer middleware,
// which sets them again for each request.
func StoredHeaders(header, before http.Header) (stored []*pb.Header) {
	hopByHop := tokens(header["Connection"])
	for _, name := range slices.Sorted(maps.Keys(header)) {
		lower := strings.ToLower(name)
		if slices.Contains(notStored, lower) || isCredential(name) || slices.Contains(hopByHop, lower) ||
			strings.HasPrefix(name, http.TrailerPrefix) || slices.Equal(header[name], before[name]) {
			continue
		}
		for _, value := range header[name] {
			stored = append(stored, &pb.Header{Name: name, Value: []byte(value)})
		}
	}
	return stored
}

// Decode returns the body in an encoding that the retry accepts, and updates the header to match. A body that
// cannot be decoded is returned unchanged.
func Decode(header http.Header, body []byte, acceptEncoding []string) []byte {
	codings := slices.DeleteFunc(tokens(header["Content-Encoding"]), func(c string) bool { return c == "identity" })
	refused := func(coding string) bool {
		if len(acceptEncoding) == 0 {
			return slices.Contains(tokens(header["Vary"]), "accept-encoding")
		}
		return !accepts(acceptEncoding, coding)
	}
	if !slices.ContainsFunc(codings, refused) {
		return body
	}
	var reader io.Reader = bytes.NewReader(body)
	for _, coding := range slices.Backward(codings) {
		var err error
		switch coding {
		case "gzip":
			reader, err = gzip.NewReader(reader)
		case "deflate":
			reader, err = zlib.NewReader(reader)
		default:
			return body
		}
		if err != nil {
			return body
		}
	}
	decoded, err := io.ReadAll(io.LimitReader(reader, maxDecoded+1))
	if err != nil || len(decoded) > maxDecoded {
		return body
	}
	for _, name := range []string{"Content-Encoding", "Content-MD5", "Content-Digest", "Repr-Digest", "Digest"} {
		header.Del(name)
	}
	if etag := header.Get("ETag"); etag != "" && !strings.HasPrefix(etag, "W/") {
		header.Set("ETag", "W/"+etag)
	}
	return decoded
}

func accepts(acceptEncoding []string, coding string) (wildcard bool) {
	for _, entry := range tokens(acceptEncoding) {
		name, weight, _ := strings.Cut(entry, ";q=")
		q, err := strconv.ParseFloat(weight, 64)
		switch allowed := err != nil || q > 0; name {
		case coding:
			return allowed
		case "*":
			wildcard = allowed
		}
	}
	return wildcard
}

var normalize = strings.NewReplacer(" ", "", "\t", "", "x-gzip", "gzip")

func tokens(values []string) []string {
	text := normalize.Replace(strings.ToLower(strings.Join(values, ",")))
	return strings.FieldsFunc(text, func(r rune) bool { return r == ',' })
}
