AllCops:
  TargetRubyVersion: 3.1
  NewCops: enable
  SuggestExtensions: false

# Like the other languages' linters, it checks no sizes.
Metrics:
  Enabled: false

# `#:` starts a type annotation in RBS syntax.
Layout/LeadingCommentSpace:
  Enabled: false
