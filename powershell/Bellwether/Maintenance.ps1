function Invoke-BwCauRun {
    <#
    .SYNOPSIS
    Drains, updates and reboots one host after the other, like Cluster-Aware Updating. -WhatIf shows the plan.
    .PARAMETER Command
    The name of a command in each host's agent.toml.
    .PARAMETER Resume
    Continues a run that has failed.
    .EXAMPLE
    Invoke-BwCauRun -Command update -Reboot
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    [OutputType('Bellwether.Task')]
    param(
        [string] $Command,
        [switch] $Reboot,
        [ValidateNotNullOrEmpty()] [string[]] $Node,
        [switch] $Resume,
        [uint32] $StepTimeoutSec,
        [switch] $NoWait
    )
    Invoke-Reported $PSCmdlet $null {
        $run = @{ command = $Command; reboot = [bool] $Reboot; nodes = $Node; resume = [bool] $Resume; step_timeout_s = $StepTimeoutSec }
        $plan = Invoke-Api POST /cluster/maintenance/plan $run
        foreach ($warning in @($plan.warnings; $plan.hosts.ForEach({ $_.obstacles }))) { Write-Warning $warning }
        if (-not $PSCmdlet.ShouldProcess($plan.hosts.node -join ', then ', 'Maintain the hosts')) { return }
        Complete-Request (Invoke-Api POST /cluster/maintenance $run) -NoWait:$NoWait
    }
}

function Suspend-BwFailover {
    <#
    .SYNOPSIS
    Turns failover off for a while, for the cluster or one VM.
    .EXAMPLE
    Suspend-BwFailover -Duration '00:30:00'
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory)] [timespan] $Duration,
        [ValidateNotNullOrEmpty()] [string] $VMName
    )
    Invoke-Reported $PSCmdlet $VMName {
        if (-not $PSCmdlet.ShouldProcess($VMName ? $VMName : 'the cluster', 'Suspend failover')) { return }
        $null = Invoke-Api POST /cluster/ha/off @{ vm = $VMName; duration_s = [long] $Duration.TotalSeconds }
    }
}

function Resume-BwFailover {
    <#
    .SYNOPSIS
    Turns failover on again.
    .EXAMPLE
    Resume-BwFailover
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [ValidateNotNullOrEmpty()] [string] $VMName
    )
    Invoke-Reported $PSCmdlet $VMName {
        if (-not $PSCmdlet.ShouldProcess($VMName ? $VMName : 'the cluster', 'Resume failover')) { return }
        $null = Invoke-Api POST /cluster/ha/on @{ vm = $VMName }
    }
}

function Stop-BwCluster {
    <#
    .SYNOPSIS
    Saves or shuts down all VMs, so that the hosts can be powered off.
    .EXAMPLE
    Stop-BwCluster
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    [OutputType('Bellwether.Task')]
    param(
        [switch] $ShutDownGuests,
        [switch] $AutoStart,
        [switch] $NoWait
    )
    Invoke-Reported $PSCmdlet $null {
        if (-not $PSCmdlet.ShouldProcess('the cluster', 'Stop all VMs')) { return }
        $body = @{ mode = $ShutDownGuests ? 'shutdown' : 'save' }
        if ($AutoStart) { $body.auto_start = $true }
        Complete-Request (Invoke-Api POST /cluster/shutdown $body) -NoWait:$NoWait
    }
}

function Start-BwCluster {
    <#
    .SYNOPSIS
    Brings back the VMs that Stop-BwCluster has stopped.
    .EXAMPLE
    Start-BwCluster
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.Task')]
    param(
        [switch] $NoWait
    )
    Invoke-Reported $PSCmdlet $null {
        if (-not $PSCmdlet.ShouldProcess('the cluster', 'Start its VMs')) { return }
        Complete-Request (Invoke-Api POST /cluster/start @{}) -NoWait:$NoWait
    }
}
