-- Read docs/reference/grants.md first. Replace the names of the database and the users, and the password.
CREATE USER 'zzol_operator'@'%' IDENTIFIED BY 'change-me';
GRANT SELECT, UPDATE (status, retry_count, due_at, claim_token, replays, stream_entry_id)
    ON `game`.`zzol_outbox_event` TO 'zzol_operator'@'%';
GRANT SELECT ON `game`.`zzol_outbox_channel` TO 'zzol_operator'@'%';
GRANT SELECT ON `game`.`zzol_outbox_stream` TO 'zzol_operator'@'%';
GRANT SELECT, UPDATE (status, updated_at) ON `game`.`zzol_outbox_undone` TO 'zzol_operator'@'%';
GRANT SELECT, UPDATE (due_at, ended_at) ON `game`.`zzol_outbox_scheduled` TO 'zzol_operator'@'%';
GRANT SELECT, INSERT, UPDATE (outcome, processed_at) ON `game`.`zzol_inbox_event` TO 'zzol_operator'@'%';
GRANT SELECT ON `game`.`zzol_inbox_checkpoint` TO 'zzol_operator'@'%';
GRANT SELECT, UPDATE (status, replays, updated_at, out_of_order_replay) ON `game`.`zzol_inbox_dead_letter` TO 'zzol_operator'@'%';
GRANT SELECT ON `game`.`zzol_relay_instance` TO 'zzol_operator'@'%';
GRANT SELECT, UPDATE (progress) ON `game`.`zzol_relay_duty` TO 'zzol_operator'@'%';
GRANT SELECT, INSERT ON `game`.`zzol_relay_audit` TO 'zzol_operator'@'%';
GRANT SELECT, INSERT ON `game`.`zzol_relay_secret` TO 'zzol_operator'@'%';
GRANT SELECT, INSERT, DELETE ON `game`.`zzol_relay_logout` TO 'zzol_operator'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_relay_shard` TO 'zzol_operator'@'%';
GRANT SELECT ON `game`.`zzol_relay_check` TO 'zzol_operator'@'%';
GRANT SELECT, UPDATE (durable_epoch) ON `game`.`zzol_relay_stream` TO 'zzol_operator'@'%';
GRANT SELECT, UPDATE (next_at) ON `game`.`zzol_relay_failure` TO 'zzol_operator'@'%';
GRANT SELECT, INSERT, DELETE ON `game`.`zzol_relay_pause` TO 'zzol_operator'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_relay_job` TO 'zzol_operator'@'%';
GRANT SELECT, INSERT, UPDATE (outcome, other_actor, waits_for) ON `game`.`zzol_relay_job_item` TO 'zzol_operator'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_relay_block` TO 'zzol_operator'@'%';
GRANT SELECT ON `game`.`zzol_alembic_version` TO 'zzol_operator'@'%';
