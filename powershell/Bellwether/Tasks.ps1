$script:PollIntervalMs = 250

function Read-Task([uint64] $Id) { ConvertTo-Object (Invoke-Api GET "/tasks/$Id") Task }

# Polls, because that carries on at another controller when the leader changes.
function Wait-Task([uint64] $Id, [int] $TimeoutSec) {
    $clock = [Diagnostics.Stopwatch]::StartNew()
    try {
        while (($task = Read-Task $Id).Outcome -eq 'running') {
            if ($TimeoutSec -and $clock.Elapsed.TotalSeconds -ge $TimeoutSec) {
                throw (Get-Failure timeout "task $Id is still running after $TimeoutSec s" "it continues; wait with Wait-BwTask $Id")
            }
            Write-Progress -Id 1 -Activity "$($task.Kind) $($task.VMName)" -Status "task ${Id}: $($task.Step)"
            Start-Sleep -Milliseconds $script:PollIntervalMs
        }
    }
    finally { Write-Progress -Id 1 -Activity "task $Id" -Completed }
    if ($task.Outcome -eq 'failed') {
        throw (Get-Failure task_failed "task $Id ($($task.Kind) $($task.VMName)) failed: $($task.Error)" "see (Get-BwTask $Id).Log")
    }
    $task
}

# Sends a request about a VM. With -NoWait it returns the task, if there is one; otherwise it waits for it.
function Invoke-VMRequest($VM, [string] $Suffix, $Body, [string] $Method = 'POST', [switch] $NoWait) {
    $reply = Invoke-Api $Method ((Format-Path '/vms/{0}' $VM.Id) + $Suffix) $Body
    if (-not $reply.task) { return }
    if ($NoWait) { Read-Task $reply.task } else { $null = Wait-Task $reply.task }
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
    It begins to wait when it has all its input, so the tasks of a pipeline run at the same time.
    .PARAMETER TimeoutSec
    How long to wait for each task; 0 for no limit. The task continues after the timeout.
    .EXAMPLE
    Get-BwVM web-* | Start-BwVM -NoWait | Wait-BwTask
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [uint64[]] $Id,
        [ValidateRange('NonNegative')] [int] $TimeoutSec
    )
    begin { $ids = [Collections.Generic.List[uint64]]::new() }
    process { $ids.AddRange($Id) }
    end { foreach ($one in $ids) { Invoke-Reported $PSCmdlet $one { Wait-Task $one $TimeoutSec } } }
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
