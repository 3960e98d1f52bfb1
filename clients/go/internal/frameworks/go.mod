// Tests of the Echo and Gin adapters. The workspace provides their dependencies.
module github.com/claimlock/claimlock/clients/go/internal/frameworks

go 1.26.0
