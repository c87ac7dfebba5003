$script:PollIntervalMs = 250

function Read-Task([uint64] $Id) { ConvertTo-Object (Invoke-Api GET "/tasks/$Id") Task }

function Get-Percent($Bytes, $Total) { $Total ? [math]::Min(100.0, 100.0 * $Bytes / $Total) : -1 }

# Returns a task once it has ended. Polls, because that carries on at another controller when the leader changes.
function Watch-Task([uint64] $Id, [int] $TimeoutSec) {
    $clock = [Diagnostics.Stopwatch]::StartNew()
    try {
        while (($task = Read-Task $Id).Outcome -eq 'running') {
            if ($TimeoutSec -and $clock.Elapsed.TotalSeconds -ge $TimeoutSec) {
                throw (Get-Failure timeout "task $Id is still running after $TimeoutSec s" "it continues; wait with Wait-BwTask $Id")
            }
            $activity = $task.Operation ? $task.Subject : "$($task.Kind) $($task.VMName)"
            $percent = Get-Percent $task.Measures.disk_bytes $task.Measures.disk_total_bytes
            Write-Progress -Id 1 -Activity $activity -Status "task ${Id}: $($task.Activity ? $task.Activity : $task.Step)" -PercentComplete $percent
            Start-Sleep -Milliseconds $script:PollIntervalMs
        }
    }
    finally { Write-Progress -Id 1 -Activity "task $Id" -Completed }
    $task
}

function Assert-TaskDone($Task) {
    if ($Task.Outcome -ne 'failed') { return }
    $what = $Task.Operation ? $Task.Subject : "$($Task.Kind) $($Task.VMName)"
    throw (Get-Failure task_failed "task $($Task.Id) ($what) failed: $($Task.Error)" "see (Get-BwTask $($Task.Id)).Log")
}

function Wait-Task([uint64] $Id, [int] $TimeoutSec) {
    $task = Watch-Task $Id $TimeoutSec
    Assert-TaskDone $task
    $task
}

# The last message of the request that began a task. Only long work has one, and not in release 0.2.
function Read-TaskResult($Task) {
    if (-not $Task.Operation) { return }
    $reply = Invoke-Api GET "/tasks/$($Task.Id)/result"
    $reply.work ?? $reply.backup ?? $reply.recovery
}

# Sends a request for long work, and returns its last message. $Seen.Task gets the number of its task.
function Send-Work([string] $Activity, [string] $Path, [hashtable] $Body, [bool] $Detach, [hashtable] $Seen) {
    $onProgress = {
        param($progress)
        if ($progress.task) { $Seen.Task = $progress.task }
        $percent = Get-Percent $progress.bytes $progress.total_bytes
        Write-Progress -Activity $Activity -Status ($progress.step ? $progress.step : 'working') -PercentComplete $percent
    }
    try { Invoke-Api POST $Path ($Body + @{ keep_running = $true; detach = $Detach }) -OnMessage $onProgress }
    catch [BellwetherException] {
        # The REST API of release 0.2 refuses fields that it does not know.
        if (-not (Test-DetachUnknown $_.Exception)) { throw }
        $Body.Remove('start')
        Invoke-Api POST $Path $Body -OnMessage $onProgress
    }
    finally { Write-Progress -Activity $Activity -Completed }
}

# Runs long work that outlives this shell and the leader, and returns its result. With -Detach it returns the task, if
# there is one.
function Invoke-Work([string] $Activity, [string] $Path, [hashtable] $Body, [switch] $Detach) {
    $seen, $isInterrupted = @{ Task = 0 }, $true
    try {
        try { $result = Send-Work $Activity $Path $Body $Detach $seen }
        catch [BellwetherException] {
            $failure = $_.Exception
            # These can come from a lost connection or a change of leader. Only the task knows how the work ends.
            if (-not $seen.Task -or $failure.Code -notin 'outcome_unknown', 'aborted', 'unavailable', 'no_quorum') { throw }
            $task = Watch-Task $seen.Task
            if ($task.Error -eq $failure.Message) { throw $failure }
            Assert-TaskDone $task
            $result = Read-TaskResult $task
        }
        $isInterrupted = $false
    }
    catch { $isInterrupted = $false; throw }
    finally {
        # Ctrl+C skips every catch block. Work without a task was cancelled when its request was closed.
        if ($isInterrupted -and $seen.Task) {
            try { $null = Invoke-Api POST "/tasks/$($seen.Task)/cancel" }
            catch [BellwetherException] { Write-Warning "task $($seen.Task) was not cancelled: $($_.Exception.Message)" }
        }
    }
    foreach ($note in $result.notes) { Write-Warning $note }
    if (-not $Detach) { $result } elseif ($seen.Task) { Read-Task $seen.Task }
}

# With -NoWait it returns the task of a reply, if there is one; otherwise it waits for it.
function Complete-Request($Reply, [switch] $NoWait) {
    if (-not $Reply.task) { return }
    if ($NoWait) { Read-Task $Reply.task } else { $null = Wait-Task $Reply.task }
}

function Invoke-VMRequest($VM, [string] $Suffix, $Body, [string] $Method = 'POST', [switch] $NoWait) {
    $reply = Invoke-Api $Method ((Format-Path '/vms/{0}' $VM.Id) + $Suffix) $Body
    foreach ($note in $reply.notes) { Write-Warning $note }
    Complete-Request $reply -NoWait:$NoWait
}

function Get-BwTask {
    <#
    .SYNOPSIS
    Gets the running tasks, or those with the given IDs.
    .PARAMETER All
    Includes tasks that have ended.
    .PARAMETER VMName
    Only the tasks of these VMs. Wildcards are allowed.
    .EXAMPLE
    Get-BwTask -All -VMName web-* | Where-Object Outcome -eq failed
    #>
    [CmdletBinding(DefaultParameterSetName = 'List')]
    [OutputType('Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ParameterSetName = 'Id')] [uint64[]] $Id,
        [Parameter(ParameterSetName = 'List')] [SupportsWildcards()] [string[]] $VMName,
        [Parameter(ParameterSetName = 'List')] [switch] $All
    )
    foreach ($one in $Id) { Invoke-Reported $PSCmdlet $one { Read-Task $one } }
    if ($PSCmdlet.ParameterSetName -eq 'Id') { return }
    Invoke-Reported $PSCmdlet $null {
        Get-Paged /tasks tasks @{ all = [bool] $All } | ForEach-Object { if (Test-Name $_.vm_name $VMName) { ConvertTo-Object $_ Task } }
    }
}

function Wait-BwTask {
    <#
    .SYNOPSIS
    Waits for tasks to end, and returns them. A task that fails is an error.
    .DESCRIPTION
    It begins to wait when it has all its input, so the tasks of a pipeline run at the same time. Ctrl+C ends only
    the wait.
    .PARAMETER TimeoutSec
    How long to wait for each task; 0 for no limit. The task continues after the timeout.
    .PARAMETER Result
    Returns the result of long work instead of its task: the VMId of a new VM, the Backups of a backup, or the Report of
    a recovery, even of one that fails. Other tasks have none. It needs the permission that began the task.
    .EXAMPLE
    Get-BwVM web-* | Start-BwVM -NoWait | Wait-BwTask
    .EXAMPLE
    (Backup-BwVM db-1 -Detach | Wait-BwTask -Result).Backups
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.Task', 'Bellwether.TaskResult')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [uint64[]] $Id,
        [ValidateRange('NonNegative')] [int] $TimeoutSec,
        [switch] $Result
    )
    begin { $ids = [Collections.Generic.List[uint64]]::new() }
    process { $ids.AddRange($Id) }
    end {
        foreach ($one in $ids) {
            Invoke-Reported $PSCmdlet $one {
                if (-not $Result) { return Wait-Task $one $TimeoutSec }
                $task = Watch-Task $one $TimeoutSec
                if ($message = Read-TaskResult $task) { ConvertTo-Object $message TaskResult }
                Assert-TaskDone $task
            }
        }
    }
}

function Stop-BwTask {
    <#
    .SYNOPSIS
    Cancels tasks, and returns them. They may still be cleaning up. A task that cannot be cancelled safely is an error.
    .EXAMPLE
    Get-BwTask -VMName web-1 | Stop-BwTask
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.Task')]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [uint64[]] $Id)
    process {
        foreach ($one in $Id) {
            if (-not $PSCmdlet.ShouldProcess("task $one", 'Cancel the task')) { continue }
            Invoke-Reported $PSCmdlet $one { ConvertTo-Object (Invoke-Api POST "/tasks/$one/cancel").task Task }
        }
    }
}

function Get-BwEvent {
    <#
    .SYNOPSIS
    Gets the cluster's events, the oldest first.
    .PARAMETER After
    Only events whose Seq is higher than this.
    .PARAMETER Last
    Only this many of the newest events that match.
    .EXAMPLE
    Get-BwEvent -Level warn, error -Last 20
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.Event')]
    param(
        [SupportsWildcards()] [string[]] $VMName,
        [SupportsWildcards()] [string[]] $Node,
        [ValidateSet('info', 'warn', 'error')] [string[]] $Level,
        [uint64] $After,
        [ValidateRange('Positive')] [int] $Last = [int]::MaxValue
    )
    Invoke-Reported $PSCmdlet $null {
        Get-Paged /events items @{ after = $After } |
            Where-Object { (Test-Name $_.vm $VMName) -and (Test-Name $_.node $Node) -and (Test-Name $_.level $Level) } |
            Select-Object -Last $Last | ForEach-Object { ConvertTo-Object $_ Event }
    }
}
