# When an operator must act. One scrape job is one cluster: its name is "quorepo", or begins with it where
# one Prometheus looks at several ("quorepo-berlin"), and it has the `metrics` address of every node
# (docs/monitoring.md shows one). The times below assume scrapes every 15 seconds.
#
# The label `severity` uses the terms of `quorepo cluster health`. critical: clients are not served, or data is
# at stake; an operator must act now. warning: an operator must act before the next failure. info: no action
# is needed. These rules reuse the nodes' judgement (quorepo_health_problems), so that an alert and `quorepo
# cluster health` never disagree.
groups:
  - name: quorepo
    rules:

      # ---- no client is served

      # `up` is 0 also for a refused token or certificate, so this cannot tell whether the nodes run.
      - alert: QuorepoAllScrapesFail
        expr: max by (job) (up{job=~"quorepo.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape any node of {{ $labels.job }}: its token, TLS or network is wrong, or all nodes are down"
          action: "run quorepo cluster health. If it answers, fix the error on Prometheus' page of targets (401: the token). If not, check the machines and the network, and start stopped nodes: systemctl start quorepo; a majority is enough"
      # A node that service discovery does not find any more has no `up` at all.
      - alert: QuorepoNotScraped
        expr: >-
          group by (job) (last_over_time(up{job=~"quorepo.*"}[6h])) unless on (job) up
          or absent(last_over_time(up{job=~"quorepo.*"}[6h]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no targets for {{ or $labels.job \"quorepo\" }}: no other alert can fire"
          action: "check the scrape configuration and service discovery; if the job was removed on purpose, this alert resolves within six hours"
      # A cut-off node reports the same while the others serve. QuorepoNodeDoesNotServe covers that case.
      - alert: QuorepoGroupWithoutLeader
        expr: >-
          max by (job, kind) (quorepo_health_problems{kind=~"no_majority|no_leader|majority_behind|nothing_served|slow_entry"}) > 0
          unless on (job) max by (job) (quorepo_ready) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has {{ if eq $labels.kind \"no_majority\" }}no majority{{ else if eq $labels.kind \"no_leader\" }}no leader{{ else }}no serving node{{ end }}: pushes and up-to-date clones fail"
          action: "keep every disk; quorepo cluster health names the cause and the next step"
      - alert: QuorepoNoPushes
        expr: max by (job) (quorepo_health_problems{kind="no_pushes"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "no node of {{ $labels.job }} accepts pushes, for example because all disks are full"
          action: "quorepo cluster health names the cause and the next step"
      - alert: QuorepoCoreFails
        expr: max by (job, kind) (quorepo_health_problems{kind=~"entry_fails|core_failed"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "a core process of {{ $labels.job }} has exited {{ if eq $labels.kind \"entry_fails\" }}at a log entry that it cannot apply{{ else }}with a fatal error{{ end }}"
          action: "keep every disk; quorepo cluster health, or quorepo doctor on a stopped node, names the error and the next step"
      - alert: QuorepoPushesFail
        expr: >-
          sum by (job) (rate(quorepo_pushes_total{result=~"failed|unknown"}[2m]))
          > 0.05 * sum by (job) (rate(quorepo_pushes_total{result!~"cancelled|abandoned"}[2m]))
          and on (job) max by (job) (quorepo_ready) == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} is up, but more than 5% of pushes fail (not counting rejected pushes)"
          action: "check the nodes' logs (message push, result failed or unknown), and run quorepo cluster health"
      - alert: QuorepoTwoClusters
        expr: >-
          max by (job) (quorepo_health_problems{kind="second_cluster"}) > 0
          or count by (job) (count by (job, cluster_id) (quorepo_cluster_info)) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "nodes of {{ $labels.job }} belong to different clusters: pushes to one do not reach the other"
          action: "quorepo cluster health on each node says which to stop. If the clusters are meant to be separate, give each its own scrape job"

      # ---- the next failure may cost more

      - alert: QuorepoNodeDown
        expr: >-
          up{job=~"quorepo.*"} == 0
          unless on (job) max by (job) (up) == 0
          unless on (job) max by (job) (quorepo_health_problems{kind="node_silent"}) == 0
          unless on (job, instance) last_over_time(quorepo_node_draining[6h]) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}, and the other nodes of {{ $labels.job }} miss a member"
          action: "quorepo cluster health names the member; check systemctl status quorepo and the log there. If its disk is lost and the others have a majority: quorepo node replace"
      - alert: QuorepoScrapeFails
        expr: >-
          up{job=~"quorepo.*"} == 0
          and on (job) max by (job) (quorepo_health_problems{kind="node_silent"}) == 0
          unless on (job, instance) last_over_time(quorepo_node_draining[6h]) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}, but the other nodes of {{ $labels.job }} miss no member"
          action: "read the error on Prometheus' page of targets (401: the node's users file lacks the token); quorepo status shows whether the node serves. Take a removed node out of the scrape job"
      - alert: QuorepoNextFailureStopsPushes
        expr: >-
          max by (job) (quorepo_health_problems{kind="next_failure"}) > 0
          and on (job) max by (job) (quorepo_health{verdict="degraded"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is serving, but one more failure would stop pushes or lose the only copy"
          action: "quorepo cluster health names the nodes to bring back; if they are permanently lost: quorepo node replace, or quorepo node add"
      - alert: QuorepoNodeDoesNotServe
        expr: >-
          quorepo_ready == 0
          and on (job) max by (job) (quorepo_ready) == 1
          unless on (job, instance) (
            quorepo_node_draining == 1 or quorepo_disk_low == 1 or quorepo_wrong_disk == 1
            or quorepo_health_problems{kind=~"no_group|disk_stalled|clock_off|no_lease|learner"} > 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running but not serving clients; other nodes of {{ $labels.job }} are serving"
          action: "quorepo cluster health on that node shows the cause: a network partition, or a replica that is not catching up"
      - alert: QuorepoNodeWithoutGroup
        expr: quorepo_health_problems{kind="no_group"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running but is not in any Raft group: it is new, has an empty disk, or its core process does not start"
          action: "quorepo cluster health on that node shows the cause; for an empty disk, check its mounts, and ask health on another node"
      - alert: QuorepoNodeSilent
        expr: >-
          max by (job) (quorepo_health_problems{kind="node_silent"}) > 0
          unless on (job) up{job=~"quorepo.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a member of {{ $labels.job }} is unreachable from the others, although all Prometheus targets are up"
          action: "quorepo cluster health names it; either the network is partitioned, or the node is down and missing from this scrape job"
      - alert: QuorepoPeerDisconnected
        expr: >-
          quorepo_peer_connected == 0
          and on (job, instance) quorepo_health_problems{kind="disconnected"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $labels.peer }}, although that node is running"
          action: "check that the peer port is open both ways and that the certificates are from the same CA: run quorepo doctor on both nodes"
      - alert: QuorepoLinkSlow
        expr: max by (job) (quorepo_health_problems{kind="link_slow"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a link between two nodes of {{ $labels.job }} is slow: requests that use it are delayed"
          action: "quorepo cluster health names the link; check the network and the load on both nodes"
      - alert: QuorepoLinkUnstable
        # The range spans the calm between two retries of a direct connection.
        expr: max by (job) (max_over_time(quorepo_health_problems{kind="link_unstable"}[7m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a link between two nodes of {{ $labels.job }} keeps breaking: requests may fail"
          action: "search the nodes' logs for 'the link keeps breaking'; the lines before it give the cause"
      - alert: QuorepoFileOrDnsStalled
        expr: max by (job) (quorepo_health_problems{kind=~"file_stalled|dns_stalled"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "DNS or a file outside the data directory hangs on a node of {{ $labels.job }}: it uses what it last read"
          action: "quorepo cluster health names the node and the file; repair the mount or DNS before you restart the node"
      - alert: QuorepoNameUnresolved
        expr: max by (job) (quorepo_health_problems{kind="name_unresolved"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the name of a running node of {{ $labels.job }} does not resolve: clients may not reach it"
          action: "quorepo cluster health names the node; check DNS, or set advertise.host there"
      - alert: QuorepoNodeSlow
        expr: max by (job) (quorepo_health_problems{kind="node_slow"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a node of {{ $labels.job }} applies writes more than ten seconds late: its requests are delayed"
          action: "quorepo cluster health names it; check its link to the leader, its disk and its load"
      - alert: QuorepoNodeUnfit
        expr: max by (job) (quorepo_health_problems{kind=~"node_unfit|slow_entry"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a node of {{ $labels.job }} has a slow disk or a part that hangs: its requests wait or fail"
          action: "quorepo cluster health names the node, the cause and the next step; leadership moves to a fit node automatically"
      - alert: QuorepoLeaderMisplaced
        expr: max by (job) (quorepo_health_problems{kind="leader_misplaced"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "a leader of {{ $labels.job }} is far from the majority, or is not in cluster.preferred_leaders"
          action: "quorepo cluster health names a better node, or the problems of the preferred ones"
      - alert: QuorepoLearnerBehind
        expr: max by (job) (quorepo_health_problems{kind="learner_behind"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "a learner may be missing more than a minute of writes"
          action: "quorepo cluster health names it; check the link between the sites, and its disk"
      - alert: QuorepoReplicaBehind
        expr: max by (job) (quorepo_health_problems{kind=~"replica_behind|snapshot_failing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a replica of {{ $labels.job }} is not catching up: it is over 1000 entries behind, or its snapshots fail"
          action: "quorepo cluster health names it; check that node's log and disk"

      # ---- disks and clocks

      - alert: QuorepoDiskBelowReserve
        expr: quorepo_disk_low == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} has too few free bytes or inodes: the node refuses pushes"
          action: "check df and df -i on that node; free up space on its data disk or enlarge the disk; writes resume automatically"
      - alert: QuorepoDiskFillsUp
        # The short range ends the alert soon after one large import. With a tier, the disk is a cache and is meant to fill.
        expr: >-
          (predict_linear(quorepo_disk_free_bytes[1d], 4 * 86400) < 0 and predict_linear(quorepo_disk_free_bytes[6h], 4 * 86400) < 0
          or predict_linear(quorepo_disk_free_inodes[1d], 4 * 86400) < 0 and predict_linear(quorepo_disk_free_inodes[6h], 4 * 86400) < 0)
          unless on (job) quorepo_tier_stored_bytes > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "at the current rate, the disk of {{ $labels.instance }} will run out of space or inodes within four days"
          action: "df, df -i and du on that node show what is growing; enlarge the disk, or see docs/sizing.md#what-takes-space"
      - alert: QuorepoStateOutgrowsDisk
        expr: 3 * sum without (group) (quorepo_state_bytes) > quorepo_disk_free_bytes
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has less free disk space than three times its state: snapshots and backups need copies of it"
          action: "enlarge the disk; storage.history_retention_s limits further growth, but deletes older ref logs and audit entries"
      - alert: QuorepoDiskStalled
        expr: quorepo_disk_stalled_seconds > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} has not finished a write for {{ humanizeDuration $value }}: the node does not count toward the majority"
          action: "check dmesg and iostat -x 1 on that node; if the disk is broken, quorepo cluster health says whether it may be replaced now"
      - alert: QuorepoClockOff
        expr: max by (job) (quorepo_health_problems{kind="clock_off"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock of a node of {{ $labels.job }} is off by more than a minute; a node that is off by hours refuses pushes"
          action: "quorepo cluster health names it; run timedatectl there, and check that chrony or systemd-timesyncd is running"
      - alert: QuorepoLogTimeAhead
        expr: max by (job) (quorepo_health_problems{kind="log_time_ahead"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the log time of {{ $labels.job }} is ahead of all clocks: tokens expire early, and writes are refused if it is two hours or more ahead"
          action: "check timedatectl on each node; if the clocks are right: quorepo cluster rewind-time"
      - alert: QuorepoClockJumped
        # The nodes may all agree on a wrong time, so this compares with the clock of Prometheus.
        expr: max by (job, instance) (quorepo_background_job_success_timestamp_seconds{name="health"}) - time() > 3600
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the clock of {{ $labels.instance }} is {{ humanizeDuration $value }} ahead; if a majority of the clocks are, retention periods expire early after a one-hour pause"
          action: "correct the clock now (timedatectl); then run quorepo cluster health"
      - alert: QuorepoSuperseded
        expr: max by (job) (quorepo_health_problems{kind="superseded"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "nodes of {{ $labels.job }} refuse reads and writes: a take-over, recovery or restore has superseded their cluster"
          action: "send clients to the new cluster; quorepo cluster health on each old node names the commands that save its repositories and add it there"
      - alert: QuorepoNoLease
        expr: max by (job) (quorepo_health_problems{kind="no_lease"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "nodes of {{ $labels.job }} refuse writes: they have not reached the archive within backup.lease_s"
          action: "quorepo cluster health names the nodes and the cause; writes resume when backup.url is reachable again"
      - alert: QuorepoWrongDisk
        expr: quorepo_wrong_disk == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is out of service: its disk is an outdated or duplicate copy, or has lost acknowledged writes"
          action: "keep the disk, and check the mounts; quorepo cluster health on another node says whether it may be replaced"
      - alert: QuorepoWrongDiskRefused
        expr: increase(quorepo_wrong_disk_refusals_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refused a disk that claims to be {{ $labels.peer }}: an outdated or duplicate copy"
          action: "run quorepo status; find out which disk was attached to {{ $labels.peer }}, and by whom"
      - alert: QuorepoStateDamaged
        # A repair mostly takes under a minute.
        expr: quorepo_state_damaged == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the state of group {{ $labels.group }} on {{ $labels.instance }} is damaged, and has not been repaired"
          action: "quorepo cluster health says why, and names the next step; keep this node's data directory"
      - alert: QuorepoStateRepaired
        expr: quorepo_state_repaired_timestamp_seconds > 0 and time() - quorepo_state_repaired_timestamp_seconds < 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has replaced its damaged state of group {{ $labels.group }}"
          action: "check its disk and memory; quorepo cluster health says what was damaged, and whether refs differed"
      - alert: QuorepoStatesDiffer
        expr: max by (job) (quorepo_health_problems{kind="state_differs"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "nodes of {{ $labels.job }} have different states, and no majority shows which is right"
          action: "start all voters; quorepo cluster health names the nodes"
      - alert: QuorepoStateUnchecked
        expr: max by (job) (quorepo_health_problems{kind="state_unchecked"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a node of {{ $labels.job }} runs without checksums of its state"
          action: "quorepo cluster health names the node, and its log has the cause"
      - alert: QuorepoPacksMissing
        expr: quorepo_packs_missing > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is missing {{ $value }} packs of group {{ $labels.group }}"
          action: "its log says why it cannot fetch them from other nodes; check its disk"
      - alert: QuorepoPacksDamaged
        expr: quorepo_scrub_faults_left > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} damaged packs that could not be repaired from another node"
          action: "quorepo cluster verify names them; bring the other nodes back, and verify again"
      - alert: QuorepoDiskDamagesPacks
        expr: increase(quorepo_scrub_faults_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "a disk of {{ $labels.instance }} corrupted or lost packs; they were repaired where possible"
          action: "check the disk (smartctl, dmesg) and, while the others have a majority, replace it: quorepo node export, then a new disk and quorepo node replace"
      - alert: QuorepoSlowJournal
        expr: histogram_quantile(0.99, rate(quorepo_journal_fsync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the journal's disk on {{ $labels.instance }} takes {{ humanizeDuration $value }} per fsync"
          action: "every push waits for it: look for a failing or overloaded disk"

      # ---- unfinished changes

      - alert: QuorepoMembershipChangeStuck
        expr: max by (job) (quorepo_membership_change_running) == 1
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "a membership change in {{ $labels.job }} has been running for six hours"
          action: "quorepo node list shows what it is waiting for; quorepo node cancel aborts the addition of a node"
      - alert: QuorepoUpgradeBlocked
        expr: max by (job) (quorepo_health_problems{kind=~"too_old|level_held"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "an upgrade of {{ $labels.job }} has skipped a step: some nodes do not replicate, or refuse writes"
          action: "quorepo cluster health names the nodes, and the next step"
      - alert: QuorepoUpgradeUnfinished
        expr: max by (job) (quorepo_health_problems{kind="versions"}) > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "the nodes of {{ $labels.job }} have run different versions for a day: features that the older version lacks are unavailable"
          action: "quorepo node list shows them; install the newer quorepo on the others"
      - alert: QuorepoLevelHeld
        expr: min by (job) (quorepo_level_known) > max by (job) (quorepo_level_cluster)
        for: 14d
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.job }} has held its previous level for two weeks, and refuses the new release's features"
          action: "if you no longer need to roll back to the previous release: quorepo cluster finish-upgrade"
      - alert: QuorepoNodeDraining
        expr: quorepo_node_draining == 1
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} has been drained for a day: it leads no group and refuses pushes"
          action: "run quorepo node undrain when the work is done, or quorepo node remove to retire the node"

      - alert: QuorepoConfigurationWrong
        expr: increase(quorepo_config_reloads_total{result="failed"}[1m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the configuration file of {{ $labels.instance }} was changed and is now invalid: a restart would fail"
          action: "quorepo config validate --config FILE on that node shows the error; until the file is fixed, the node keeps its previous configuration"
      - alert: QuorepoProcessHung
        expr: increase(quorepo_hung_processes_killed_total[30m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} killed a hung {{ $labels.kind }} process in order to replace it"
          action: "search that node's log for 'hung process'; unless somebody had stopped the process, report the logged stacks as a bug"

      # ---- certificates and tokens

      - alert: QuorepoLogLinesDropped
        expr: increase(quorepo_log_lines_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops log lines because its standard error is blocked; requests and the audit are not affected"
          action: "check the journal, log driver or disk that receives the node's log; quorepo audit still has every change"
      - alert: QuorepoUsersFileWrong
        expr: quorepo_users_file_unusable == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "auth.tokens_file of {{ $labels.instance }} is not usable: the previous users remain in effect, and a restart would fail"
          action: "quorepo config validate --files --config FILE on that node shows the error"
      - alert: QuorepoUsersFilesDiffer
        expr: max by (job) (quorepo_health_problems{kind="users_files_differ"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "auth.tokens_file differs between the nodes of {{ $labels.job }}: a token may work on some nodes only"
          action: "quorepo cluster health names the nodes; copy the right file to every node"
      - alert: QuorepoSettingsDiffer
        expr: max by (job) (quorepo_health_problems{kind="settings_differ"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a setting that must match differs between the nodes of {{ $labels.job }}: one node may show or delete what another protects"
          action: "quorepo cluster health names the key and the nodes; set the same value everywhere, and restart one node at a time"
      # Health only notes this, because every rolling change begins with it. After an hour it was forgotten.
      - alert: QuorepoRestartPending
        expr: max by (job) (quorepo_health_problems{kind="restart_pending"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "a setting has changed in the file of a node of {{ $labels.job }}, and is not in effect"
          action: "quorepo cluster health names the keys and the nodes; restart one node at a time, or undo the change"
      - alert: QuorepoCredentialsExpire
        expr: max by (job) (quorepo_credentials_expiring) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} user tokens or keys in {{ $labels.job }} expire within two weeks"
          action: "quorepo user expiring lists them; renew the keys, create new tokens, and then revoke the old ones"
      - alert: QuorepoCallbackStopped
        expr: max by (job) (quorepo_health_problems{kind="callback_stopped"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "a callback of {{ $labels.job }} has lost its owner or is banned: pushes to its path are refused, or go unchecked"
          action: "quorepo access callback list names it and the cause; set it again or remove it"
      - alert: QuorepoWebhookStuck
        expr: max by (job) (quorepo_health_problems{kind="webhook_stuck"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "a webhook of {{ $labels.job }} has not delivered an event for five minutes, has lost its owner, or has missed events because the history was truncated"
          action: "quorepo cluster health names the webhook and the cause; quorepo webhook deliveries PATH shows the pending events"
      - alert: QuorepoUrlDown
        expr: max by (job) (quorepo_health_problems{kind="url_down"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the advertised URL of a running node of {{ $labels.job }} has stopped working: clients may be unable to connect"
          action: "quorepo cluster health names the URL and the cause; check the proxy or balancer there"
      - alert: QuorepoIssuerKeysOld
        expr: max by (job) (quorepo_health_problems{kind="issuer_keys_old"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "a node of {{ $labels.job }} has failed to fetch an issuer's keys for an hour: CI jobs may fail after a rotation, and a withdrawn key may still work"
          action: "quorepo cluster health names the node and the issuer; the log of that node has the cause"
      - alert: QuorepoBackgroundJobFails
        # The job "health" writes the first metric, so it cannot report itself there.
        expr: >-
          max by (job) (quorepo_health_problems{kind="job_failing"}) > 0
          or max by (job) (increase(quorepo_background_job_failures_total{name="health"}[2m])) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a background job keeps failing on a node of {{ $labels.job }}: its work, such as reading the users file, is not done there"
          action: "quorepo cluster health names the node and the job; the log of that node has the cause (background job failed)"
      - alert: QuorepoJobOverdue
        expr: max by (job) (quorepo_health_problems{kind="job_overdue"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a periodic job, such as the scrub, has not finished in time on a node of {{ $labels.job }}"
          action: "quorepo cluster health names the node and the job; for the scrub, raise storage.scrub_bytes_per_s"
      - alert: QuorepoMirrorStuck
        expr: max by (job) (quorepo_health_problems{kind="mirror_stuck"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a mirror of {{ $labels.job }} needs an admin, is failing, or skips refs: its copy is becoming stale"
          action: "quorepo mirror status names the mirror and the cause"
      - alert: QuorepoMoveStalled
        expr: max by (job) (quorepo_health_problems{kind="move_stalled"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a folder's move on {{ $labels.job }} is unfinished: its repositories lie in two folders"
          action: "quorepo cluster health names the command that finishes it"
      - alert: QuorepoForgeFails
        expr: sum by (job) (rate(quorepo_forge_requests_total{result="failed"}[5m])) > 0.2 * sum by (job) (rate(quorepo_forge_requests_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the forge behind a cache of {{ $labels.job }} is failing: jobs fail or get stale refs"
          action: "the logs of the nodes name the forge and the cause (forge failed)"
      - alert: QuorepoAccessOutdated
        expr: quorepo_access_age_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not reached a majority for {{ humanizeDuration $value }}: it misses revocations, and after auth.stale_max_s only the users in auth.tokens_file can log in"
          action: "quorepo cluster health on that node, with a token from that file, shows which nodes it cannot reach"
      - alert: QuorepoCertificateExpires
        # A short-lived certificate counts only in the last sixth of its lifetime, as in health.
        expr: >-
          quorepo_peer_certificate_expiry_seconds < 30 * 86400
          unless quorepo_peer_certificate_expiry_seconds > quorepo_peer_certificate_lifetime_seconds / 6
        labels: {severity: warning}
        annotations:
          summary: "the peer certificate of {{ $labels.instance }} expires in {{ humanizeDuration $value }}"
          action: "quorepo cluster health says whether to renew it or to extend the CA; no restart is needed"
      - alert: QuorepoCaExpires
        expr: max by (job) (quorepo_health_problems{kind="ca_expires"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "the CA of {{ $labels.job }} expires within a year"
          action: "quorepo certificate extend-ca on every node, then give all clients the new ca.pem; quorepo cluster health names the remaining copies"
      - alert: QuorepoTlsFails
        expr: max by (job) (quorepo_health_problems{kind=~"certificate_unusable|handshake_failed"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "a node of {{ $labels.job }} cannot load or renew a certificate, has one that clients may refuse, or refuses another node's"
          action: "quorepo cluster health names the node and the fix"
      - alert: QuorepoListenerCertificateExpires
        expr: >-
          quorepo_listener_certificate_expiry_seconds < 14 * 86400
          unless quorepo_listener_certificate_expiry_seconds > quorepo_listener_certificate_lifetime_seconds / 6
        labels: {severity: warning}
        annotations:
          summary: "the {{ $labels.listener }} certificate of {{ $labels.instance }} expires in {{ humanizeDuration $value }}"
          action: "put a new one into {{ $labels.listener }}.tls.certificate_file; the node reloads it without a restart. For signing, instead extend or change the key in git.signing_key_file, and restart the node"
      - alert: QuorepoListenerCertificateNotTaken
        expr: increase(quorepo_listener_certificate_reloads_total{result="failed"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} could not use the new {{ $labels.listener }} certificate"
          action: "its log says why; the previous certificate is still served"
      - alert: QuorepoJoinRefused
        expr: increase(quorepo_join_tokens_total{outcome="refused"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "a node tried to join at {{ $labels.instance }} with a token that is already used, expired or for another name"
          action: "its log has the name and the token (join refused); check whether the attempt was expected"

      # ---- backup

      - alert: QuorepoBackupOld
        expr: max by (job) (quorepo_health_problems{kind="backup_behind"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "the backup of {{ $labels.job }} is more than backup.behind_s_max behind"
          action: "quorepo backup status names the cause; changes since then exist only on the nodes"
      - alert: QuorepoBackupFails
        expr: max by (job) (quorepo_health_problems{kind=~"backup_failing|backup_differs"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a node of {{ $labels.job }} cannot use the archive, or its backup.url is missing or different"
          action: "quorepo backup status names the node and the cause"
      - alert: QuorepoBackupBacklog
        expr: max by (job) (quorepo_health_problems{kind="backup_backlog"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the disks of {{ $labels.job }} are filling up with log entries or old files that the backup still needs"
          action: "quorepo backup status names the cause; check the store, and raise backup.journal_bytes_max before the archive gets a gap"
      - alert: QuorepoBackupGap
        expr: max by (job) (quorepo_health_problems{kind="backup_gap"}) > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.job }} cannot be restored to some points in time; a new base closes the gap"
          action: "quorepo backup status shows the gap; find out why the store was unavailable or lost objects"
      - alert: QuorepoBackupVerificationFailed
        expr: max by (job) (quorepo_health_problems{kind="backup_unsound"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "the last trial restore of {{ $labels.job }} failed"
          action: "run quorepo cluster verify, then quorepo backup now --base, then quorepo backup verify"
      - alert: QuorepoBackupNotVerified
        expr: max by (job) (quorepo_health_problems{kind="backup_unverified"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the backup of {{ $labels.job }} has missed two verifications"
          action: "run quorepo backup verify, and read the log of the directory's leader"

      # ---- tier

      - alert: QuorepoTierFails
        expr: max by (job) (quorepo_health_problems{kind=~"tier_failing|tier_differs|tier_behind|tier_shared"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a node of {{ $labels.job }} cannot use the tier, its tier.url is missing or different, old files are not stored, or a copy of the cluster has used the tier"
          action: "quorepo tier status names the node and the cause"
      - alert: QuorepoTierBacklog
        expr: max by (job) (quorepo_health_problems{kind="tier_backlog"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the backlog of {{ $labels.job }} is approaching its limit, at which pushes are refused"
          action: "quorepo tier status names the cause; fix the store or the backup"
      - alert: QuorepoTierRefusesPushes
        expr: max by (job) (quorepo_health_problems{kind="tier_full"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses pushes, because too many new files are not stored"
          action: "quorepo tier status names the cause; raise tier.backlog_bytes_max only if every disk has that much free space"
      - alert: QuorepoTierNoRoom
        expr: max by (job) (quorepo_health_problems{kind="tier_no_room"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a node of {{ $labels.job }} is low on disk space and cannot evict anything"
          action: "quorepo tier status names the node and the cause; delete nothing in its data directory"
      - alert: QuorepoTierLoadsFail
        expr: max by (job) (quorepo_health_problems{kind="tier_loads_fail"}) > 0
        for: 6m
        labels: {severity: critical}
        annotations:
          summary: "loads keep failing at {{ $labels.job }}: users cannot read cold repositories"
          action: "quorepo tier status names the node and the cause"
      - alert: QuorepoTierLostFiles
        expr: max by (job) (quorepo_health_problems{kind="tier_lost"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "some stored files of {{ $labels.job }} are missing from the tier, the backup and all reachable nodes"
          action: "quorepo tier status names the repositories; do not empty any disk; start all nodes, and restore the objects to the store"

      # ---- clients

      - alert: QuorepoOperationsFail
        expr: increase(quorepo_operations_total{outcome="failed"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.operation }} failed with an internal error on {{ $labels.instance }}"
          action: "the log of that node has the incident; report it"
      - alert: QuorepoClientsRefusedAsBusy
        expr: rate(quorepo_busy_refusals_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing clients as busy ({{ $labels.limit }})"
          action: "quorepo status shows the queues; raise workers.count if the machine has idle cores, or send clients to other nodes"
      - alert: QuorepoEventLoopBlocked
        expr: rate(quorepo_event_loop_lag_seconds_sum[2m]) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "all requests on {{ $labels.instance }} keep waiting for its event loop"
          action: "check whether the machine lacks CPU or memory; the log (event loop is blocked) and quorepo profile name the code"
      - alert: QuorepoEdgeSaturated
        expr: rate(process_cpu_seconds_total{process="edge"}[2m]) > 0.8 and on (job, instance) quorepo_ready
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the edge process of {{ $labels.instance }} uses a whole core, and cannot use more"
          action: "if quorepo top shows mostly reads and the node has four cores, set workers.fronts to auto and restart it; if it already has fronts, spread the clients over more nodes"
      - alert: QuorepoFrontsDown
        expr: min_over_time(quorepo_fronts{state="up"}[2m]) < ignoring (state) quorepo_fronts{state="configured"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "front processes of {{ $labels.instance }} keep failing, so it serves fewer reads"
          action: "the node's log says why they exit; if memory is low, lower workers.fronts"
      - alert: QuorepoCallbacksFail
        expr: sum by (job) (rate(quorepo_callbacks_total{result=~"failed|busy"}[2m])) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "a callback of {{ $labels.job }} is failing: its pushes and logins are refused, or pushes go unchecked"
          action: "the log names the path and the reason (callback failed); quorepo access callback list. For result busy, raise callbacks.concurrent_max"
      - alert: QuorepoSshLoginsRefusedAsBusy
        expr: increase(quorepo_ssh_logins_total{result="busy"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} closed SSH connections because too many are unauthenticated"
          action: "its log names the clients (ssh login refused): block them, or raise ssh.logins_max"
      - alert: QuorepoEndOverdue
        expr: min by (job) (quorepo_end_overdue_seconds) > 600
        for: 5m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.job }} has not deleted an expired repository"
          action: "the leader's log names it (expired repository not deleted: a rule protects it), or says why (background job waits, name=expiry). Delete it, or keep it: quorepo repo expire PATH --in never"
      - alert: QuorepoWatcherBehind
        expr: quorepo_watch_lag_entries > 10000
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "a client that watches changes at {{ $labels.instance }} is {{ $value }} log entries behind"
          action: "it reads too slowly: its log line (watch begins) names the user; events are delayed, not lost"
      - alert: QuorepoFetchTablesNotMade
        expr: increase(quorepo_derivations_total{result="failed"}[1h]) > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} could not derive the table of changes of a large pack; fetches from it cost more"
          action: "its log says why (derived files not made); the node retries at its next start"
