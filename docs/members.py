"""Which members of the exported classes are public.

What the reference shows is a promise to users, so a docstring alone does not put a member there. The
reference can only be generated if each member with a docstring is in one of these tables.
"""

PUBLIC = {
    "Thunk": "with_options after id",
    "UDF": "local submit remote map",
    "RunContext": "cancelled stopping write read read_all write_all progress log display once resume "
    "checkpoint",
    "SyncQueue": "submit submit_many call result fetch notebook variables stream logs status cancel "
    "interrupt requeue rerun tag rename share unshare delete table curves why limits limit pause resume "
    "schedule schedules run_schedule pause_schedule resume_schedule unschedule count invocations workers "
    "claim ack nack working worker_id worker topic post",
    "Queue": "submit fetch notebook variables status cancel interrupt requeue rerun tag rename share unshare "
    "delete table curves why limits limit pause resume schedule schedules run_schedule pause_schedule "
    "resume_schedule unschedule count workers ack nack post submit_many call result stream logs invocations "
    "claim working worker topic",
    "Stream": "frames check",
    "Topic": "post stream listen",
    "Job": "heartbeat ack nack release kept",
    "Executor": "submit future map shutdown",
    "WorkerThread": "queue worker_id running stopping state executed current start stop",
    "SshDispatch": "trusted host url close",
    "Dispatch": "in_memory path trusted variables close",
    "HttpDispatch": "trusted url namespace timeout variables with_timeout close schedules run_schedule",
    "Plane": "trusted submit submit_many claim claim_many heartbeat ack nack release cancel requeue get "
    "envelope result count queues invocations workers journal_append journal_extend journal_read "
    "journal_trim prune close",
}
"""The members that the reference shows, in its order."""
INTERNAL = {
    "Thunk": "with_cfg with_any_arguments waits named_ids reserve_id take_id cfg pool takes_any_arguments "
    "arguments parameters",
    "UDF": "by_parts thunk_options",
    "RunContext": "written check_keys",
    "SyncQueue": "taken",
    "SshDispatch": "placement worker_note destination runs_in confirm_files matching_files prepare page_link",
    "Dispatch": "is_gone checks measures compact would_take has_jobs_for route_environments active_queues "
    "ready_environments",
    "HttpDispatch": "placement has_jobs_for remote content_store native_async page_link listings "
    "free_left_files look submit_due describe_worker announce_worker hand_back end_many described_workers "
    "holders report_holder forget_holder release_holder token_user pruning_only "
    "owner_counts",
    "LakeshoreError": "for_command_line",
    "InvocationFailed": "from_row",
    "Detached": "of",
}
"""The members that only lakeshore calls."""
INTERNAL_PARAMETERS = {
    "RunContext": "on_progress on_display on_missing on_checkpoint on_resume cancelled stopping on_log paths",
}
"""The parameters that only lakeshore passes."""
