# The quick checks, with the oldest Python and compiler that a server can have.
# The rest needs root, namespaces and most of an hour: see .ci/run.
name: check
"on":
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  check:
    runs-on: ubuntu-latest
    container:
      image: debian:12
      options: --init # some tests wait until an orphaned process has been reaped
    timeout-minutes: 30
    steps:
      - name: Install git, without which the checkout has no history
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests read the released commits
      - uses: actions/setup-node@v4
        with:
          node-version-file: tools/javascript/package.json
      - run: tools/install-packages venv build test
      - name: Run make check as a user without privileges
        run: |
          useradd --create-home tester
          chown -R tester .
          runuser -u tester -- make check
