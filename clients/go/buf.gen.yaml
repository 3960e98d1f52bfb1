version: v2
inputs:
  - directory: ../../proto
    paths: [../../proto/claimlock/v1/coordination.proto]
plugins:
  - local: [go, tool, protoc-gen-go]
    out: .
    opt: paths=source_relative
  - local: [go, tool, protoc-gen-go-grpc]
    out: .
    opt: paths=source_relative
    # Users' fakes implement the released service interfaces, so those must not gain methods.
    exclude_types: [claimlock.v1.CoordinationService.WatchLock, claimlock.v1.CoordinationService.TransferLock]
