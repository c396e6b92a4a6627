-- Read docs/reference/grants.md first. Replace the names of the database and the users, and the password.
CREATE USER 'zzol_worker'@'%' IDENTIFIED BY 'change-me';
GRANT SELECT, INSERT, DELETE,
    UPDATE (status, retry_count, last_error, due_at, claim_token, stream_entry_id, published_by,
        former_entry_ids, stream_key)
    ON `game`.`zzol_outbox_event` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_outbox_channel` TO 'zzol_worker'@'%';
GRANT SELECT ON `game`.`zzol_outbox_stream` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, DELETE ON `game`.`zzol_outbox_undone` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, DELETE, UPDATE (due_at, ended_at, last_error)
    ON `game`.`zzol_outbox_scheduled` TO 'zzol_worker'@'%';
GRANT SELECT, DELETE ON `game`.`zzol_inbox_event` TO 'zzol_worker'@'%';
GRANT SELECT, DELETE ON `game`.`zzol_inbox_checkpoint` TO 'zzol_worker'@'%';
GRANT SELECT, DELETE ON `game`.`zzol_inbox_dead_letter` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, UPDATE, DELETE ON `game`.`zzol_relay_instance` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_relay_duty` TO 'zzol_worker'@'%';
GRANT SELECT, DELETE ON `game`.`zzol_relay_audit` TO 'zzol_worker'@'%';
GRANT SELECT ON `game`.`zzol_relay_secret` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_relay_shard` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_relay_check` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, UPDATE ON `game`.`zzol_relay_stream` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, UPDATE, DELETE ON `game`.`zzol_relay_failure` TO 'zzol_worker'@'%';
GRANT SELECT ON `game`.`zzol_relay_pause` TO 'zzol_worker'@'%';
GRANT SELECT, DELETE ON `game`.`zzol_relay_job` TO 'zzol_worker'@'%';
GRANT SELECT, UPDATE, DELETE ON `game`.`zzol_relay_job_item` TO 'zzol_worker'@'%';
GRANT SELECT, INSERT, UPDATE, DELETE ON `game`.`zzol_relay_block` TO 'zzol_worker'@'%';
GRANT SELECT ON `game`.`zzol_alembic_version` TO 'zzol_worker'@'%';
