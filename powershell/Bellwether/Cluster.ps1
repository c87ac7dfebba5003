function Format-DrainForecast([string] $Name) {
    $forecast = Invoke-Api POST /what-if @{ drain = @($Name) }
    if ($forecast.refused) { return "The drain of $Name would be refused: $($forecast.refused)" }
    @(
        "Drain $Name."
        foreach ($move in $forecast.moves) { "  $($move.vm) migrates to $($move.to), with about $($move.outage_ms) ms of downtime." }
        foreach ($stuck in $forecast.stuck) { if (-not $stuck.before) { "  $($stuck.vm) cannot be placed: $($stuck.reason)" } }
    ) -join [Environment]::NewLine
}

# A drain is not one task: the cluster starts migrations until the node is empty.
function Wait-Drain([string] $Name, [int] $TimeoutSec) {
    $clock = [Diagnostics.Stopwatch]::StartNew()
    try {
        while (($now = Read-Node $Name).Phase -ne 'maintenance') {
            if ($now.Phase -ne 'draining') { throw (Get-Failure aborted "the drain of $Name ended: the node is $($now.Phase)" "see Get-BwEvent -Node $Name") }
            if ($TimeoutSec -and $clock.Elapsed.TotalSeconds -ge $TimeoutSec) {
                throw (Get-Failure timeout "$Name still has $($now.VMs.Count) VMs after $TimeoutSec s" "the drain continues; to cancel it, run Resume-BwNode $Name")
            }
            Write-Progress -Activity "drain $Name" -Status "$($now.VMs.Count) VMs left. $($now.Reason)"
            Start-Sleep -Milliseconds $script:PollIntervalMs
        }
    }
    finally { Write-Progress -Activity "drain $Name" -Completed }
}

function Get-BwCluster {
    <#
    .SYNOPSIS
    Gets the cluster's name, controllers, totals and settings.
    .EXAMPLE
    (Get-BwCluster).Controllers | Where-Object Silent
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.Cluster')]
    param()
    Invoke-Reported $PSCmdlet $null { ConvertTo-Object (Invoke-Api GET /cluster) Cluster }
}

function Get-BwNode {
    <#
    .SYNOPSIS
    Gets nodes, by name or wildcard pattern.
    .EXAMPLE
    Get-BwNode | Where-Object Phase -ne online
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.Node')]
    param([Parameter(Position = 0, ValueFromPipeline)] [SupportsWildcards()] [string[]] $Name = '*')
    process { Invoke-ForEach $PSCmdlet Node $Name { $args[0] } }
}

function Suspend-BwNode {
    <#
    .SYNOPSIS
    Puts nodes into maintenance, one after the other. -WhatIf and -Confirm show where each VM would go.
    .PARAMETER Drain
    Migrates the node's VMs away first. Without it, a node that has VMs is refused.
    .PARAMETER NoWait
    Returns when the drain has begun.
    .PARAMETER TimeoutSec
    How long to wait for each node; 0 for no limit. The drain continues after the timeout.
    .EXAMPLE
    Suspend-BwNode n1 -Drain
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.Node')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $Node,
        [switch] $Drain,
        [switch] $NoWait,
        [ValidateRange('NonNegative')] [int] $TimeoutSec,
        [switch] $PassThru
    )
    process {
        Invoke-ForEach $PSCmdlet Node $Node {
            param($target)
            if (-not $Drain -and (Read-Node $target.Name).VMs) {
                throw (Get-Failure failed_precondition "node $($target.Name) has VMs" 'add -Drain to migrate them away')
            }
            $text = (Test-Preview) ? (Format-DrainForecast $target.Name) : "Drain $($target.Name)"
            if (-not $PSCmdlet.ShouldProcess($text, $text, 'Drain the node?')) { return }
            $null = Invoke-Api POST (Format-Path '/nodes/{0}/drain' $target.Name)
            if (-not $NoWait) { Wait-Drain $target.Name $TimeoutSec }
            if ($PassThru) { Read-Node $target.Name }
        }
    }
}

function Resume-BwNode {
    <#
    .SYNOPSIS
    Ends the drain or maintenance of nodes, so that VMs can be placed on them again.
    .EXAMPLE
    Get-BwNode | Where-Object Phase -eq maintenance | Resume-BwNode
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.Node')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $Node,
        [switch] $PassThru
    )
    process {
        Invoke-ForEach $PSCmdlet Node $Node {
            param($target)
            if (-not $PSCmdlet.ShouldProcess($target.Name, 'Resume the node')) { return }
            $reply = Invoke-Api POST (Format-Path '/nodes/{0}/resume' $target.Name)
            if ($PassThru) { ConvertTo-Object $reply.node Node }
        }
    }
}
