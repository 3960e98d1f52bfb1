package claimlock

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
	"google.golang.org/grpc/metadata"
)

const reloadInterval = time.Second

// credentials is an immutable snapshot of the bearer token and the TLS files.
type credentials struct {
	token string
	pem   [3]string   // The CA, certificate and key.
	tls   *tls.Config // Nil for plaintext.
}

// outgoing replaces the metadata of ctx, which may hold the application's credentials for other services.
// With drainOK, the server ends a long request with OK, so that its span is not an error.
func (c credentials) outgoing(ctx context.Context, drainOK bool) context.Context {
	// A resumable client lets the server end long requests with DRAINING before a proxy times them out.
	md := metadata.MD{"claimlock-resumable": {"true"}}
	if drainOK {
		md["claimlock-drain-ok"] = []string{"true"}
	}
	if c.token != "" {
		md["authorization"] = []string{"Bearer " + c.token}
	}
	return metadata.NewOutgoingContext(ctx, md)
}

// A credentialSource reloads credentials from their files.
type credentialSource struct {
	config Config
	secure bool

	mu       sync.Mutex
	current  credentials
	loadedAt time.Time
}

func newCredentialSource(config Config, secure bool) (*credentialSource, error) {
	if config.Credential != "" && config.CredentialFile != "" {
		return nil, errors.New("set only one of Credential and CredentialFile")
	}
	if (config.ClientCertFile == "") != (config.ClientKeyFile == "") {
		return nil, errors.New("mutual TLS requires both ClientCertFile and ClientKeyFile")
	}
	s := &credentialSource{config: config, secure: secure}
	return s, errors.Join(s.loadToken(), s.loadTLS())
}

// get returns credentials that were loaded at most maxAge ago.
func (s *credentialSource) get(maxAge time.Duration) credentials {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.loadedAt) >= maxAge {
		// A file can be missing or half-written during rotation. The previous value then stays in use.
		_, _ = s.loadToken(), s.loadTLS()
		s.loadedAt = time.Now()
	}
	return s.current
}

func (s *credentialSource) loadToken() error {
	text, err := readOptional(s.config.CredentialFile)
	if err != nil {
		return err
	}
	token := s.config.Credential + text
	if !isPrintableASCII(token) {
		return errors.New("the credential must be printable ASCII, without line breaks")
	}
	s.current.token = token
	return nil
}

func (s *credentialSource) loadTLS() (err error) {
	if !s.secure {
		return nil
	}
	var pem [3]string
	for i, file := range []string{s.config.CAFile, s.config.ClientCertFile, s.config.ClientKeyFile} {
		if pem[i], err = readOptional(file); err != nil {
			return err
		}
	}
	if s.current.tls != nil && pem == s.current.pem {
		return nil
	}
	config := &tls.Config{}
	if ca := pem[0]; ca != "" {
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM([]byte(ca)) {
			return fmt.Errorf("no certificates in %s", s.config.CAFile)
		}
	}
	if cert, key := pem[1], pem[2]; cert != "" {
		pair, err := tls.X509KeyPair([]byte(cert), []byte(key))
		if err != nil {
			return fmt.Errorf("client certificate: %w", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	s.current.pem, s.current.tls = pem, config
	return nil
}

// readOptional returns a file's text without surrounding space, or "" if there is no name. The file is UTF-8, unless a
// byte order mark declares UTF-16.
func readOptional(name string) (string, error) {
	if name == "" {
		return "", nil
	}
	data, err := os.ReadFile(name)
	if err != nil {
		return "", err
	}
	text, _, err := transform.String(unicode.BOMOverride(transform.Nop), string(data))
	switch text = strings.TrimSpace(text); {
	case err != nil || strings.ContainsRune(text, utf8.RuneError):
		return "", fmt.Errorf("%s is not UTF-8, or UTF-16 with a byte order mark", name)
	case strings.Contains(text, "\ufeff"): // The PEM parser would silently skip the certificate that follows it.
		return "", fmt.Errorf("%s has a byte order mark after its start", name)
	case text == "":
		return "", fmt.Errorf("%s is empty", name)
	}
	return text, nil
}

func isPrintableASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r > '~' })
}
