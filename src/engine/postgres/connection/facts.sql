SELECT * FROM (SELECT pg_is_in_recovery() AS in_recovery,
    CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS flushed,
    CASE WHEN pg_is_in_recovery() THEN to_hex(greatest((pg_control_checkpoint()).timeline_id,
        (pg_control_recovery()).min_recovery_end_timeline))
      ELSE left(pg_walfile_name(pg_current_wal_lsn()), 8) END AS timeline,
    pg_last_wal_receive_lsn() AS received, pg_last_wal_replay_lsn() AS replayed,
    CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END AS paused,
    current_setting('synchronous_standby_names') AS names,
    current_setting('synchronous_commit') AS sync_commit,
    CASE WHEN current_setting('synchronous_commit') IN ('on', 'remote_apply') THEN false
      ELSE EXISTS (SELECT FROM pg_settings
        WHERE name = 'synchronous_commit' AND source = 'configuration file') END AS lowers_commits,
    (pg_control_system()).system_identifier AS system,
    cardinality(ARRAY(SELECT pid FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend'
      AND NOT starts_with(pg_get_userbyid(usesysid), 'regent_'))) AS clients,
    EXISTS (SELECT FROM pg_db_role_setting
      WHERE setconfig::text ILIKE '%synchronous_commit=%') AS has_overrides) facts
  LEFT JOIN (SELECT pid AS receiver, status, sender_host, sender_port, received_tli,
    date_part('epoch', clock_timestamp() - last_msg_receipt_time) AS silence,
    latest_end_lsn AS head FROM pg_stat_wal_receiver) receiver ON true
  LEFT JOIN (SELECT w.pid, pg_get_userbyid(usesysid) AS usename, application_name,
    host(client_addr) AS address, w.state, sync_state, flush_lsn,
    date_part('epoch', clock_timestamp() - backend_start) AS age
    FROM pg_stat_get_wal_senders() w, pg_stat_get_activity(w.pid) WHERE usesysid IS NOT NULL) senders ON true
  LEFT JOIN (SELECT array_agg(slot_name) AS slots, array_agg(active_pid) AS holders,
    array_agg(restart_lsn) AS restarts FROM pg_replication_slots) slots ON true
