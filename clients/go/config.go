package claimlock

import (
	"cmp"
	"fmt"
	"net"
	"net/url"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
)

var defaultHolder = func() string {
	host, _ := os.Hostname()
	host = strings.ToValidUTF8(host[:min(len(host), 240)], "") // A holder has at most 255 bytes.
	return fmt.Sprintf("%s pid %d", cmp.Or(host, "unknown"), os.Getpid())
}()

// Config holds the connection settings. Every field is optional.
type Config struct {
	// Endpoint is http://host:port, or https://host:port for TLS, or a comma-separated list of such URLs with the
	// same scheme. The default is http://127.0.0.1:7420.
	Endpoint string
	// Tenant owns the keys and locks. The default is the credential's tenant.
	Tenant string
	// Credential is a bearer token.
	Credential string
	// CredentialFile contains the bearer token. Like the other files, it is reloaded when it changes.
	CredentialFile string
	// CAFile contains the PEM certificates to trust instead of the system's.
	CAFile string
	// ClientCertFile and ClientKeyFile contain the PEM certificate and key for mutual TLS.
	ClientCertFile, ClientKeyFile string
	// CallTimeout limits each call, including its retries but not its wait. The default is 10 s.
	CallTimeout time.Duration
	// DialOptions are applied after the client's own, for example to add an OpenTelemetry stats handler.
	DialOptions []grpc.DialOption
	// DisableLoadShedding turns off the concurrency limit and retry budget that apply while the server is overloaded.
	DisableLoadShedding bool
}

// FromEnv is like [New], but reads the fields that are not set from the CLAIMLOCK_* environment variables.
func FromEnv(config Config) (*Client, error) {
	variables := map[string]*string{
		"CLAIMLOCK_ENDPOINT":         &config.Endpoint,
		"CLAIMLOCK_TENANT":           &config.Tenant,
		"CLAIMLOCK_CA_FILE":          &config.CAFile,
		"CLAIMLOCK_CLIENT_CERT_FILE": &config.ClientCertFile,
		"CLAIMLOCK_CLIENT_KEY_FILE":  &config.ClientKeyFile,
	}
	for name, field := range variables {
		*field = cmp.Or(*field, os.Getenv(name))
	}
	if config.Credential == "" && config.CredentialFile == "" {
		config.Credential = os.Getenv("CLAIMLOCK_CREDENTIAL")
		config.CredentialFile = os.Getenv("CLAIMLOCK_CREDENTIAL_FILE")
	}
	if text := os.Getenv("CLAIMLOCK_CALL_TIMEOUT"); text != "" && config.CallTimeout == 0 {
		unit := ""
		if strings.Trim(text, "0123456789.") == "" {
			unit = "s"
		}
		timeout, err := time.ParseDuration(text + unit)
		if err != nil || timeout <= 0 {
			return nil, fmt.Errorf("claimlock: invalid CLAIMLOCK_CALL_TIMEOUT %q; expected seconds (2.5) or a duration (500ms)", text)
		}
		config.CallTimeout = timeout
	}
	return New(config)
}

// parseEndpoints returns a gRPC target for each URL in the list, and whether they use TLS.
func parseEndpoints(list string) (targets []string, secure bool, err error) {
	defaultPorts := map[string]string{"http": "80", "https": "443"}
	for i, text := range strings.Split(strings.TrimSuffix(strings.TrimSpace(list), ","), ",") {
		u, err := url.Parse(strings.TrimSpace(text))
		if err != nil || defaultPorts[u.Scheme] == "" || u.Hostname() == "" || u.User != nil || u.RequestURI() != "/" {
			return nil, false, fmt.Errorf("invalid endpoint %q; expected a URL such as http://127.0.0.1:7420", text)
		}
		if i > 0 && secure != (u.Scheme == "https") {
			return nil, false, fmt.Errorf("endpoints must all use the same scheme, got %q", list)
		}
		secure = u.Scheme == "https"
		targets = append(targets, "dns:///"+net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), defaultPorts[u.Scheme])))
	}
	return targets, secure, nil
}
