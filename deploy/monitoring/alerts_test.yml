# promtool test rules alerts_test.yml
# In each test, only the run `bad` may raise the alert. Series have one value per minute.
rule_files: [alerts.yml]

tests:
  - name: a scrape fails
    interval: 1m
    input_series:
      - {series: 'up{job="isles", instance="bad"}', values: 0x10}
      - {series: 'up{job="isles", instance="good"}', values: 1x10}
      - {series: 'up{job="node", instance="other"}', values: 0x10}
    alert_rule_test:
      - alertname: IslesDashboardDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: isles, instance: bad}
            exp_annotations:
              summary: Cannot scrape bad, so no other alert can fire. Check `isles dashboard` and its token.

  - name: a broker stays away from an unfinished run
    interval: 1m
    input_series:
      - {series: 'isles_health{run="bad", state="unreachable"}', values: 1x10}
      - {series: 'isles_health{run="restarting", state="unreachable"}', values: 0x8 1 1}
      - {series: 'isles_health{run="finished", state="unreachable"}', values: 1x10}
      - {series: 'isles_progress_ratio{run="bad"}', values: 0.5x60}
      - {series: 'isles_progress_ratio{run="finished"}', values: 1x60}
    alert_rule_test:
      - alertname: IslesBrokerUnreachable
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, run: bad, state: unreachable}
            exp_annotations:
              summary: The broker of run bad does not answer. Restart it, or run `isles doctor`.

  - name: a run stays blocked
    interval: 1m
    input_series:
      - {series: 'isles_health{run="bad", state="critical"}', values: 1x10}
      - {series: 'isles_health{run="brief", state="critical"}', values: 0x8 1 1}
      - {series: 'isles_health{run="good", state="healthy"}', values: 1x10}
    alert_rule_test:
      - alertname: IslesRunNotAdvancing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, run: bad, state: critical}
            exp_annotations:
              summary: Run bad is not advancing. `isles status` names the cause.

  - name: a run fails
    interval: 1m
    input_series:
      - {series: 'isles_health{run="bad", state="failed"}', values: 0 1}
      - {series: 'isles_health{run="good", state="failed"}', values: 0 0}
    alert_rule_test:
      - alertname: IslesRunFailed
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, run: bad, state: failed}
            exp_annotations:
              summary: Run bad has failed. `isles status` gives the error.

  - name: a run stops early
    interval: 1m
    input_series:
      - {series: 'isles_health{run="bad", state="stopped"}', values: 1x10}
      - {series: 'isles_health{run="finished", state="stopped"}', values: 0x10}
      - {series: 'isles_health{run="finished", state="finished"}', values: 1x10}
    alert_rule_test:
      - alertname: IslesRunStopped
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, run: bad, state: stopped}
            exp_annotations:
              summary: Run bad stopped before it finished. Resume it with `isles up`.

  - name: learners stay silent
    interval: 1m
    input_series:
      - {series: 'isles_learners{run="bad", region="eu", state="silent"}', values: 2x10}
      - {series: 'isles_learners{run="good", region="eu", state="left"}', values: 2x10}
      - {series: 'isles_learners{run="churning", region="eu", state="silent"}', values: 2x10}
      - {series: 'isles_finding{run="churning", level="info", name="learner.silent"}', values: 1x10}
      - {series: 'isles_learners{run="restarting", region="eu", state="silent"}', values: 0x8 1 1}
      - {series: 'isles_learners{run="finished", region="eu", state="silent"}', values: 2x10}
      - {series: 'isles_progress_ratio{run="bad"}', values: 0.5x60}
      - {series: 'isles_progress_ratio{run="finished"}', values: 1x60}
    alert_rule_test:
      - alertname: IslesLearnersDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, run: bad, region: eu, state: silent}
            exp_annotations:
              summary: Run bad has 2 silent worker(s) in eu. Check their logs.

  - name: a warning has no rule of its own
    interval: 1m
    input_series:
      - {series: 'isles_finding{run="bad", level="warning", name="relay.silent"}', values: 1x10}
      - {series: 'isles_finding{run="covered", level="warning", name="learner.silent"}', values: 1x10}
    alert_rule_test:
      - alertname: IslesRunNeedsAttention
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, run: bad, level: warning, name: relay.silent}
            exp_annotations:
              summary: Run bad reports relay.silent. `isles status` gives the remedy.

  - name: the store fails, a standby is lost, and validation diverges
    interval: 1m
    input_series:
      - {series: 'isles_finding{run="bad", level="critical", name="store.unavailable"}', values: 1x10}
      - {series: 'isles_store_fault_info{run="bad", name="store.unavailable", cause="ExpiredToken."}', values: 1x10}
      - {series: 'isles_finding{run="bad", level="warning", name="store.deletes_refused"}', values: 1x10}
      - {series: 'isles_store_fault_info{run="bad", name="store.deletes_refused", cause="AccessDenied."}', values: 1x10}
      - {series: 'isles_finding{run="bad", level="warning", name="standby.lost"}', values: 1x10}
      - {series: 'isles_finding{run="bad", level="warning", name="validation.rising"}', values: 1x10}
    alert_rule_test:
      - alertname: IslesStoreUnavailable
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, run: bad, level: critical, name: store.unavailable}
            exp_annotations:
              summary: Run bad reports store.unavailable. ExpiredToken. `isles status` gives the remedy.
      - alertname: IslesStoreFault
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, run: bad, level: warning, name: store.deletes_refused}
            exp_annotations:
              summary: Run bad reports store.deletes_refused. AccessDenied. `isles status` gives the remedy.
      - alertname: IslesStandbyLost
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, run: bad, level: warning, name: standby.lost}
            exp_annotations:
              summary: Run bad has lost a standby broker. Start another one on the same store.
      - alertname: IslesValidationDiverged
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, run: bad, level: warning, name: validation.rising}
            exp_annotations:
              summary: The validation loss of run bad is not finite or far above its best. See `isles status`.
      - alertname: IslesRunNeedsAttention
        eval_time: 10m
        exp_alerts: []

  - name: many contributions are not merged
    interval: 1m
    input_series:
      - {series: 'isles_contributions_total{run="bad", outcome="merged"}', values: 0+6x60}
      - {series: 'isles_contributions_total{run="bad", outcome="rejected"}', values: 0+1x60}
      - {series: 'isles_contributions_total{run="bad", outcome="expired"}', values: 0+1x60}
      - {series: 'isles_contributions_total{run="good", outcome="merged"}', values: 0+9x60}
      - {series: 'isles_contributions_total{run="good", outcome="rejected"}', values: 0+1x60}
      - {series: 'isles_contributions_total{run="idle", outcome="rejected"}', values: 5x60}
    alert_rule_test:
      - alertname: IslesContributionsDiscarded
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, run: bad}
            exp_annotations:
              summary: In run bad, 25% of contributions are rejected or expire. See the timeline.

  - name: the loss diverges
    interval: 1m
    input_series:
      - {series: 'isles_train_loss{run="bad"}', values: 2x90 5x30}
      - {series: 'isles_train_loss{run="spike"}', values: 2x105 9 2x15}
      - {series: 'isles_train_loss{run="negative"}', values: -2x120}
      - {series: 'isles_broker_up{run="bad"}', values: 1x120}
      - {series: 'isles_broker_up{run="spike"}', values: 1x120}
      - {series: 'isles_broker_up{run="negative"}', values: 1x120}
    alert_rule_test:
      - alertname: IslesLossRising
        eval_time: 115m
        exp_alerts:
          - exp_labels: {severity: warning, run: bad}
            exp_annotations:
              summary: The training loss of run bad rose by more than half. Check the learning rate and the data.

  - name: the disk fills quickly
    interval: 1m
    input_series:
      - {series: 'isles_store_free_bytes{run="bad"}', values: 2000-10x60}
      - {series: 'isles_store_free_bytes{run="good"}', values: 2000-1x60}
      - {series: 'isles_progress_ratio{run="bad"}', values: 0.5x60}
      - {series: 'isles_progress_ratio{run="good"}', values: 0.5x60}
    alert_rule_test:
      - alertname: IslesDiskFilling
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: critical, run: bad}
            exp_annotations:
              summary: The broker's disk of run bad will be full within 4 hours. Free space or lower --versions-kept.
