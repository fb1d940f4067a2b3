# .github/workflows/gateway.yml
name: Gateway configuration
on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 * * * *"
permissions:
  contents: read
env:
  SMARTGW_ENDPOINT: https://api.apps.example.com
  GATEWAY_SOURCE: ${{ vars.GATEWAY_SOURCE }}
  GATEWAY_COMMIT: ${{ vars.GATEWAY_COMMIT }}

jobs:
  diff:
    if: github.event_name != 'push'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: |
          git clone "$GATEWAY_SOURCE" "$RUNNER_TEMP/smartgw"
          cd "$RUNNER_TEMP/smartgw"
          git checkout "$GATEWAY_COMMIT"
          sudo env "PATH=$PATH" ./install --role host
      - name: Preview
        if: github.event_name == 'pull_request'
        run: smartgw diff gateway/ --prune
        env:
          SMARTGW_TOKEN: ${{ secrets.SMARTGW_READ_TOKEN }}
      - name: Detect drift
        if: github.event_name == 'schedule'
        run: smartgw diff gateway/ --prune --exit-code
        env:
          SMARTGW_TOKEN: ${{ secrets.SMARTGW_READ_TOKEN }}

  apply:
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    environment: production
    concurrency: gateway-apply
    steps:
      - uses: actions/checkout@v5
        with:
          ref: main  # so that a delayed or repeated job never applies an old commit
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: |
          git clone "$GATEWAY_SOURCE" "$RUNNER_TEMP/smartgw"
          cd "$RUNNER_TEMP/smartgw"
          git checkout "$GATEWAY_COMMIT"
          sudo env "PATH=$PATH" ./install --role host
      - name: Apply
        run: smartgw apply gateway/ --prune --wait --note "$(git rev-parse --short HEAD)"
        env:
          SMARTGW_TOKEN: ${{ secrets.SMARTGW_WRITE_TOKEN }}
