on:
  schedule: [{cron: 17 2 * * *}]
permissions: {contents: read}
jobs:
  test-full:
    uses: ./.github/workflows/make.yml
    with: {arguments: test-full}
