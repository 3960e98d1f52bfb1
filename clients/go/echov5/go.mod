// The client is deliberately not required: see ../go.work.
module github.com/claimlock/claimlock/clients/go/echov5

go 1.27.0

require github.com/labstack/echo/v5 v5.5.0
