name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  # The two commands of the README and the quick tests, as an ordinary user.
  readme:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests/released/ runs the code of earlier releases
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: python3 tasks.py demo
      - run: python3 tasks.py test
      - run: python3 tasks.py test quick
  # The same on a real Mac, and the tests of the durable kernel. Those of ssh and SLURM are skipped there.
  macos:
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version: "3.13"
      - run: python3 tasks.py demo
      - run: python3 tasks.py test
      - run: python3 tasks.py test quick
      - run: python3 tasks.py test tests/kernel tests/platforms/macos -n 3 --dist loadfile -m "not timing"
  # What needs no POSIX, on a real Windows.
  windows:
    runs-on: windows-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - run: python tasks.py demo
      - run: python -m pip install -e . pytest pytest-timeout hypothesis numpy
      - run: python -m pytest tests/platforms/windows
  # The gate, or for a release the full run. The tests of ssh and SLURM need root and namespaces.
  all:
    runs-on: ubuntu-latest
    container:
      image: python:3.11-bookworm
      options: --privileged --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: bash .ci/run
