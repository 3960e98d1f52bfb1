package httpmsg

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"slices"
	"strings"
	"unicode/utf8"
)

const (
	formType = "multipart/form-data"
	maxParts = 10_000
)

// Operation returns "METHOD path?query" as sent, with the target hashed if the server would reject it.
func Operation(r *http.Request) string {
	target := requestTarget(r)
	if operation := r.Method + " " + target; len(operation) <= 255 && utf8.ValidString(operation) {
		return operation
	}
	return fmt.Sprintf("%s sha256:%x", r.Method, Digest([]byte(target)))
}

func requestTarget(r *http.Request) string {
	// Unlike the URL, RequestURI is not changed by http.StripPrefix.
	if strings.HasPrefix(r.RequestURI, "/") {
		return r.RequestURI
	}
	return r.URL.RequestURI()
}

// IsJSON matches application/json and any +json type.
func IsJSON(contentType string) bool {
	t := mediaType(contentType)
	return t == "application/json" || strings.HasSuffix(t, "+json")
}

func mediaType(contentType string) string {
	t, _, _ := strings.Cut(contentType, ";")
	return strings.ToLower(strings.TrimSpace(t))
}

// Digest returns the SHA-256 of data.
func Digest(data []byte) []byte {
	digest := sha256.Sum256(data)
	return digest[:]
}

// FormDigest returns a fingerprint of a multipart form that ignores its boundary, and the order of parts with
// different names. It returns nil unless the body is a form in which every part is unambiguous.
func FormDigest(contentType string, body []byte) []byte {
	if mediaType(contentType) != formType {
		return nil
	}
	_, params, err := mime.ParseMediaType(contentType)
	boundary := params["boundary"]
	// The reader accepts some truncated forms, and ignores what follows the closing boundary.
	_, epilogue, closed := bytes.Cut(body, []byte("\r\n--"+boundary+"--"))
	if err != nil || !closed || len(bytes.TrimSpace(epilogue)) > 0 {
		return nil
	}
	var parts [][]byte
	for reader := multipart.NewReader(bytes.NewReader(body), boundary); ; {
		part, err := reader.NextRawPart()
		if err == io.EOF && len(parts) > 0 {
			break
		}
		if err != nil || len(parts) == maxParts {
			return nil
		}
		digest := partDigest(part)
		if digest == nil {
			return nil
		}
		parts = append(parts, digest)
	}
	slices.SortStableFunc(parts, func(a, b []byte) int { return bytes.Compare(a[:sha256.Size], b[:sha256.Size]) })
	return Digest(append([]byte(formType), slices.Concat(parts...)...))
}

func partDigest(part *multipart.Part) []byte {
	for _, values := range part.Header {
		if len(values) > 1 {
			return nil
		}
	}
	// Part.FileName would drop the directory.
	disposition, params, err := mime.ParseMediaType(part.Header.Get("Content-Disposition"))
	encoding := strings.ToLower(part.Header.Get("Content-Transfer-Encoding"))
	unencoded := slices.Contains([]string{"", "7bit", "8bit", "binary"}, encoding)
	if err != nil || disposition != "form-data" || params["name"] == "" || !unencoded {
		return nil
	}
	content := sha256.New()
	size, err := io.Copy(content, part)
	filename, isFile := params["filename"]
	// An empty file input counts as an empty field. With content, it must not equal a field.
	if err != nil || isFile && filename == "" && size > 0 {
		return nil
	}
	contentType := ""
	if filename != "" {
		contentType = cmp.Or(mediaType(part.Header.Get("Content-Type")), "text/plain")
	}
	return slices.Concat(Digest([]byte(params["name"])), Digest([]byte(filename)), Digest([]byte(contentType)), content.Sum(nil))
}
