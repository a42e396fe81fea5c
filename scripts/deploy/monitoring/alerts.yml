# Prometheus alert rules for baftd. docs/metrics.md has the action for each alert.
#
# Every node that hosts a job's ranks reports it, so job alerts aggregate by training_job. If one Prometheus scrapes
# several clusters that reuse job names, add your cluster label to each `by` and `on`.
groups:
  - name: baftd-jobs
    rules:
      # A commit needs all ranks, so the shortest wait on any node is the job's. Nodes whose ranks have failed count
      # only while no node has any, which keeps the alert pending through a crash loop.
      - alert: BaftdJobNotCommitting
        expr: |
          (
            (
              min by (training_job) (
                baftd_job_commit_wait_seconds and ignoring (state) baftd_job_state{state=~"starting|training"} == 1
              )
              or
              min by (training_job) (
                baftd_job_commit_wait_seconds and ignoring (state) baftd_job_state{state="failed"} == 1
              )
            ) > 600 + 3 * max by (training_job) (baftd_job_interval_seconds{tier="memory"})
            or
            min by (training_job) (
              baftd_job_step_wait_seconds and ignoring (state) baftd_job_state{state="training"} == 1
            ) > 600 + 3 * max by (training_job) (
              baftd_job_step_duration_seconds * baftd_job_stride_steps or baftd_job_step_duration_seconds
            )
          )
          unless on (training_job) baftd_job_state{state="paused"} == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Job {{ $labels.training_job }} hangs or has stopped committing checkpoints.
          runbook_url: docs/metrics.md#baftdjobnotcommitting

      - alert: BaftdJobDown
        expr: |
          max by (training_job) (baftd_job_state{state="failed"}) == 1
          unless on (training_job) baftd_job_state{state=~"starting|training|paused"} == 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: Job {{ $labels.training_job }} has failed and was not restarted.
          runbook_url: docs/metrics.md#baftdjobdown

      - alert: BaftdJobRestarting
        expr: |
          max by (training_job) (sum without (tier) (increase(baftd_job_resumes_total[30m]))) >= 5
          unless on (training_job) baftd_job_state{state=~"paused|stopped|finished"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Job {{ $labels.training_job }} has restarted at least 5 times in 30 minutes.
          runbook_url: docs/metrics.md#baftdjobrestarting

      - alert: BaftdJobWaitingForNodes
        expr: max by (training_job) (baftd_job_run_state{state="waiting"}) == 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: Job {{ $labels.training_job }} has too few nodes to train.
          runbook_url: docs/metrics.md#baftdjobwaitingfornodes

      - alert: BaftdNodeEvicted
        expr: |
          baftd_job_node_role{role=~"evicted|unhealthy"} == 1
          unless on (training_job) baftd_job_run_state{state=~"failed|over"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The node at {{ $labels.instance }} is {{ $labels.role }} in job {{ $labels.training_job }}.
          runbook_url: docs/metrics.md#baftdnodeevicted

      - alert: BaftdStraggler
        expr: max by (training_job, node_name) (baftd_job_straggler_seconds) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.node_name }} slows down job {{ $labels.training_job }}.
          runbook_url: docs/metrics.md#baftdstraggler

      - alert: BaftdJobUnprotected
        expr: |
          max by (training_job, kind) (baftd_job_problem{kind=~"no_commit|memory|replication|domain|diverged"}) == 1
          and on (training_job) baftd_job_state{state="training"} == 1
          unless on (training_job) baftd_job_state{state="paused"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Job {{ $labels.training_job }} has a problem of kind {{ $labels.kind }}.
          runbook_url: docs/metrics.md#baftdjobunprotected

      # This applies after the job has ended too: its last step then exists only in memory.
      - alert: BaftdDurableWritesFailing
        expr: max by (training_job) (baftd_job_problem{kind="durable"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Durable checkpoints of job {{ $labels.training_job }} fail or hang.
          runbook_url: docs/metrics.md#baftddurablewritesfailing

      - alert: BaftdDurableCheckpointOverdue
        expr: |
          max by (training_job) (baftd_job_work_at_risk_seconds{tier="durable"})
            > 1800 + 3 * max by (training_job) (baftd_job_interval_seconds{tier="durable"})
          and on (training_job) baftd_job_state{state="training"} == 1
          unless on (training_job) baftd_job_state{state="paused"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Job {{ $labels.training_job }} has trained far beyond its newest durable checkpoint.
          runbook_url: docs/metrics.md#baftddurablecheckpointoverdue

      - alert: BaftdOverheadAboveBudget
        expr: |
          max by (training_job) (baftd_job_overhead_ratio / ignoring (training_job) group_left baftd_overhead_budget_ratio) > 2
          and on (training_job) baftd_job_state{state="training"} == 1
          unless on (training_job) baftd_job_state{state="paused"} == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Snapshots of job {{ $labels.training_job }} cost more than twice the overhead budget.
          runbook_url: docs/metrics.md#baftdoverheadabovebudget

  - name: baftd-daemons
    rules:
      # Under another scrape job name, a target is recognized for an hour after it last answered.
      - alert: BaftdDaemonDown
        expr: up{job="baftd"} == 0 or (up == 0 and on (job, instance) last_over_time(baftd_build_info[1h]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The daemon at {{ $labels.instance }} does not answer.
          runbook_url: docs/metrics.md#baftddaemondown

      # The daemon has confirmed the fault, so this fires at the first scrape that shows it.
      - alert: BaftdHostFault
        expr: baftd_host_fault == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.dependency }} of the daemon at {{ $labels.instance }} has the fault {{ $labels.kind }}."
          runbook_url: docs/metrics.md#baftdhostfault

      - alert: BaftdCoordinatorUnreachable
        expr: count(baftd_coordinator_up == 0)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Redis is unreachable from {{ $value }} of the daemons, so no job can start on them.
          runbook_url: docs/metrics.md#baftdcoordinatorunreachable

      # Redis lists a lost node for a day, so this looks for an increase.
      - alert: BaftdNodeLost
        expr: max(baftd_cluster_nodes{state="lost"}) > min(min_over_time(baftd_cluster_nodes{state="lost"}[1h]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A node has stopped sending heartbeats without shutting down.
          runbook_url: docs/metrics.md#baftdnodelost

      - alert: BaftdSettingsMismatch
        expr: max(baftd_cluster_settings_mismatch) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Daemons disagree on settings that must be equal on all nodes.
          runbook_url: docs/metrics.md#baftdsettingsmismatch

      - alert: BaftdInternalErrors
        expr: increase(baftd_internal_errors_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: The daemon at {{ $labels.instance }} has logged an unexpected exception.
          runbook_url: docs/metrics.md#baftdinternalerrors
