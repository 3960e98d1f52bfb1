"""The messages and gRPC stubs of ``claimlock.v1``, for the raw methods and for your own channels."""

try:
    import google.protobuf  # noqa: F401
except ImportError as error:
    raise ImportError(
        "claimlock.v1 and the raw methods need protobuf: install the package with its extra, claimlock[grpc]"
    ) from error
