# Facts that controllers of release 0.2 give only as text. Nothing else in this module reads a message.

# Whether a request was refused because an earlier attempt with its idempotency key is still running.
function Test-StillRunning([BellwetherException] $Failure) {
    $Failure.Code -eq 'aborted' -and ($Failure.Data['RetryAfter'] -or $Failure.Message -like 'the request with this idempotency key is still running*')
}

# Whether a request was refused because the controller cannot let work outlive its client, or start a new VM.
function Test-DetachUnknown([BellwetherException] $Failure) {
    $Failure.Code -eq 'invalid_argument' -and $Failure.Message -match '`(keep_running|detach|start)` is not a field'
}
