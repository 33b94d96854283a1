name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  # Lint, types, docs, the wheel and a selection of the tests.
  fast:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    env:
      CHROMIUM: /usr/bin/google-chrome
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests/released/ runs the code of earlier releases
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.15
            3.11
      - run: bash .ci/run fast
  # The two commands of the README, as an ordinary user.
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
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: python3 tasks.py demo
      - run: python3 tasks.py test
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
  # Each suite on the Pythons that .ci/spread.py gives it. The tests of ssh and SLURM need root and namespaces.
  suite:
    runs-on: ubuntu-latest
    container:
      image: python:3.11-bookworm
      options: --privileged --init
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        suites: [hosts, browser, libraries, cells, queue, stores, macos windows hub, tables versions language smoke timing]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: python3 tasks.py programs
      - run: python3 .ci/environments.py /opt/pythons 3.11
      - run: python3 tasks.py libraries
      - run: python3 .ci/environments.py /opt/pythons
      - run: python3 .ci/wine.py /opt/pythons/windows
        if: contains(matrix.suites, 'windows')
      - run: python3 .ci/spread.py /opt/pythons --strict ${{ matrix.suites }}
