# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: A node that is away for a minute alerts, and other jobs do not.
    interval: 1m
    input_series:
      - {series: 'up{job="tidings",instance="n1"}', values: '1 0 0 0 1'}
      - {series: 'up{job="other",instance="x"}', values: '0 0 0 0 0'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TidingsNodeDown, exp_alerts: []}
      - eval_time: 2m
        alertname: TidingsNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: tidings, instance: n1}
            exp_annotations:
              summary: "The node at n1 does not answer."
              description: "Run `tidings status` to see whether the other nodes continue."
      - {eval_time: 4m, alertname: TidingsNodeDown, exp_alerts: []}

  - name: A stopped service alerts once for all nodes after two minutes, and recovers.
    interval: 1m
    input_series:
      - {series: 'tidings_problem_severity{kind="stopped",subject="mail",instance="n1"}', values: '_ 4 4 4 4 stale'}
      - {series: 'tidings_problem_severity{kind="stopped",subject="mail",instance="n2"}', values: '_ 4 4 4 4 stale'}
    alert_rule_test:
      - {eval_time: 2m, alertname: TidingsOutage, exp_alerts: []}
      - eval_time: 3m
        alertname: TidingsOutage
        exp_alerts:
          - exp_labels: {severity: critical, kind: stopped, subject: mail}
            exp_annotations:
              summary: "mail has a problem: stopped."
              description: "Run `tidings status`, which names the command that solves it."
      - {eval_time: 3m, alertname: TidingsProblem, exp_alerts: []}
      - {eval_time: 5m, alertname: TidingsOutage, exp_alerts: []}

  - name: A paused service is a warning, and retries are no alert.
    interval: 1m
    input_series:
      - {series: 'tidings_problem_severity{kind="paused",subject="mail",instance="n1"}', values: '2 2 2 2'}
      - {series: 'tidings_problem_severity{kind="retrying",subject="crm",instance="n1"}', values: '1 1 1 1'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TidingsProblem, exp_alerts: []}
      - eval_time: 2m
        alertname: TidingsProblem
        exp_alerts:
          - exp_labels: {severity: warning, kind: paused, subject: mail}
            exp_annotations:
              summary: "mail has a problem: paused."
              description: "Run `tidings status`, which names the command that solves it."
      - {eval_time: 2m, alertname: TidingsOutage, exp_alerts: []}

  - name: New dead letters alert for ten minutes. Old ones do not, also after a restart.
    interval: 1m
    input_series:
      - {series: 'tidings_dead_letters_held{service="mail",instance="n1"}', values: '0 0 1x15'}
      - {series: 'tidings_dead_letters_held{service="mail",instance="n2"}', values: '0 0 1x15'}
      - {series: 'tidings_dead_letters_held{service="crm",instance="n1"}', values: '7 stale 7x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TidingsNewDeadLetters, exp_alerts: []}
      - eval_time: 3m
        alertname: TidingsNewDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, service: mail}
            exp_annotations:
              summary: "mail dead-lettered events in the last ten minutes."
              description: "Run `tidings dead ls mail`."
      - {eval_time: 13m, alertname: TidingsNewDeadLetters, exp_alerts: []}

  - name: A loss alerts at once and only once. A minor problem of any kind alerts when it lasts, except for retries.
    interval: 1m
    input_series:
      - {series: 'tidings_problem_severity{kind="events_lost",subject="mail",instance="n1"}', values: '3x12'}
      - {series: 'tidings_problem_severity{kind="events_lost",subject="mail",instance="n2"}', values: '3x12'}
      - {series: 'tidings_problem_severity{kind="unhandled_type",subject="n1",instance="n1"}', values: '1x12'}
      - {series: 'tidings_problem_severity{kind="retrying",subject="crm",instance="n1"}', values: '1x12'}
    alert_rule_test:
      - eval_time: 0m
        alertname: TidingsEventsLost
        exp_alerts:
          - exp_labels: {severity: critical, kind: events_lost, subject: mail}
            exp_annotations:
              summary: "mail has lost unhandled events in the last hour."
              description: "Run `tidings status`, which says how many, and why."
      - {eval_time: 9m, alertname: TidingsProblem, exp_alerts: []}
      - {eval_time: 9m, alertname: TidingsNotice, exp_alerts: []}
      - eval_time: 10m
        alertname: TidingsNotice
        exp_alerts:
          - exp_labels: {severity: info, kind: unhandled_type, subject: n1}
            exp_annotations:
              summary: "n1 has a problem: unhandled_type."
              description: "Run `tidings status`, which names the command that solves it."

  - name: Backups that have stopped alert also after a restart, but a cluster without backups does not.
    interval: 1h
    input_series:
      - {series: 'tidings_backup_timestamp_seconds{job="tidings",instance="n1"}', values: '0 3600 0x30'}
      - {series: 'tidings_backup_timestamp_seconds{job="tidings",instance="n2"}', values: '0x29 108000x2'}
      - {series: 'tidings_backup_timestamp_seconds{job="staging",instance="n1"}', values: '0x32'}
    alert_rule_test:
      - {eval_time: 27h, alertname: TidingsBackupOverdue, exp_alerts: []}
      - eval_time: 28h
        alertname: TidingsBackupOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: tidings}
            exp_annotations:
              summary: "The last backup was completed more than 26 hours ago."
              description: "Read the log of the backup job, and run `tidings backup ls`."
      - {eval_time: 30h, alertname: TidingsBackupOverdue, exp_alerts: []}
