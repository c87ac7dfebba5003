# A run has a report even if it fails.
function Invoke-Recovery([string] $Activity, [string] $Path, [hashtable] $Body) {
    $result = Invoke-Work $Activity $Path $Body
    foreach ($warning in @($result.warnings; $result.report.notes) -ne $null) { Write-Warning $warning }
    if ($result.report) { ConvertTo-Object $result.report RecoveryReport }
    if ($result.report.error) { throw (Get-Failure task_failed $result.report.error 'see Get-BwReplication and Get-BwEvent') }
}

function Start-BwVMFailover {
    <#
    .SYNOPSIS
    Moves a replicated VM or group to the other site, or tests that. Replication reverses by itself.
    .PARAMETER Planned
    A switchover, which loses nothing. The guests keep running, unless -Cold is given.
    .PARAMETER AsTest
    Starts isolated copies at this site.
    .PARAMETER Unplanned
    A failover to this site, which loses what was not replicated. First make sure that the VMs do not run at the other.
    .PARAMETER RecoveryPoint
    A number from Get-BwRecoveryPoint. The default is the newest.
    .PARAMETER Force
    Fails over even if the VMs would not start at this site.
    .EXAMPLE
    Start-BwVMFailover db-1 -Planned
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    [OutputType('Bellwether.RecoveryReport')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [Alias('VMName')] [string] $Name,
        [Parameter(Mandatory, ParameterSetName = 'switchover')] [switch] $Planned,
        [Parameter(Mandatory, ParameterSetName = 'test')] [switch] $AsTest,
        [Parameter(Mandatory, ParameterSetName = 'failover')] [switch] $Unplanned,
        [Parameter(ParameterSetName = 'switchover')] [switch] $Cold,
        [Parameter(ParameterSetName = 'test')] [Parameter(ParameterSetName = 'failover')] [uint64] $RecoveryPoint,
        [Parameter(ParameterSetName = 'failover')] [switch] $Force,
        [Parameter(ParameterSetName = 'test')] [timespan] $KeepFor = '01:00:00'
    )
    process {
        Invoke-Reported $PSCmdlet $Name {
            $mode, $point = $PSCmdlet.ParameterSetName, @{ name = $Name; number = $RecoveryPoint }
            if (-not ($Planned -or $AsTest -or $Unplanned)) { throw (Get-Failure invalid_argument 'no mode is on' 'give -Planned, -AsTest or -Unplanned') }
            if (-not $PSCmdlet.ShouldProcess($Name, "Run a $mode")) { return }
            if ($AsTest) { return Invoke-Recovery "test $Name" /recovery-tests @{ point = $point; keep_s = [long] $KeepFor.TotalSeconds } }
            $run = $Planned ? @{ cold = [bool] $Cold } : @{ point = $point }
            if ($Force) { $run.force = $true }
            Invoke-Recovery "$mode of $Name" (Format-Path "/replications/{0}/$mode" $Name) $run
        }
    }
}

function Stop-BwVMFailover {
    <#
    .SYNOPSIS
    Ends a test failover, and deletes its copies.
    .EXAMPLE
    Start-BwVMFailover db-1 -AsTest | Stop-BwVMFailover
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipelineByPropertyName)] [string] $Test
    )
    process {
        Invoke-Reported $PSCmdlet $Test {
            if (-not $PSCmdlet.ShouldProcess($Test, 'End the test')) { return }
            $null = Invoke-Api DELETE (Format-Path '/recovery-tests/{0}' $Test)
        }
    }
}

function Get-BwRecoveryPlan {
    <#
    .SYNOPSIS
    Gets the recovery plans of this site.
    .EXAMPLE
    (Get-BwRecoveryPlan shop).Tiers
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.RecoveryPlan')]
    param(
        [Parameter(Position = 0)] [SupportsWildcards()] [string[]] $Name
    )
    Invoke-Reported $PSCmdlet $Name {
        Get-Paged /recovery-plans plans | Where-Object { Test-Name $_.name $Name } | ForEach-Object { ConvertTo-Object $_ RecoveryPlan }
    }
}

function Set-BwRecoveryPlan {
    <#
    .SYNOPSIS
    Creates a recovery plan, or replaces it as a whole.
    .PARAMETER Tier
    The tiers in their order, each with name, vms, and optionally gate and gate_timeout_s.
    .PARAMETER Network
    Maps the other site's networks to those of this site.
    .EXAMPLE
    Set-BwRecoveryPlan shop -Tier @{ name = 'data'; vms = 'db-1' }, @{ name = 'front'; vms = 'web-1', 'web-2' }
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0)] [string] $Name,
        [Parameter(Mandatory)] [hashtable[]] $Tier,
        [hashtable] $Network,
        [hashtable] $Address,
        [string] $DrillSchedule,
        [string] $TimeZone
    )
    Invoke-Reported $PSCmdlet $Name {
        if (-not $PSCmdlet.ShouldProcess($Name, 'Set the recovery plan')) { return }
        $tiers = @(foreach ($one in $Tier) { $copy = $one.Clone(); $copy.vms = @($one.vms); $copy })
        $plan = @{ tiers = $tiers; networks = $Network; addresses = $Address; drill_schedule = $DrillSchedule; time_zone = $TimeZone }
        $null = Invoke-Api PUT (Format-Path '/recovery-plans/{0}' $Name) $plan
    }
}

function Remove-BwRecoveryPlan {
    <#
    .SYNOPSIS
    Deletes a recovery plan. Its VMs stay replicated.
    .EXAMPLE
    Remove-BwRecoveryPlan shop
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [string] $Name
    )
    process {
        Invoke-Reported $PSCmdlet $Name {
            if (-not $PSCmdlet.ShouldProcess($Name, 'Delete the recovery plan')) { return }
            $null = Invoke-Api DELETE (Format-Path '/recovery-plans/{0}' $Name)
        }
    }
}

function Start-BwRecoveryPlan {
    <#
    .SYNOPSIS
    Runs a recovery plan, and returns its report.
    .PARAMETER Planned
    A switchover, which loses nothing. The guests keep running, unless -Cold is given.
    .PARAMETER AsTest
    Starts isolated copies at this site.
    .PARAMETER Unplanned
    A failover to this site, which loses what was not replicated. First make sure that the VMs do not run at the other.
    .PARAMETER Force
    Fails over even if the VMs would not start at this site.
    .EXAMPLE
    (Start-BwRecoveryPlan shop -AsTest).VMs
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    [OutputType('Bellwether.RecoveryReport')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [string] $Name,
        [Parameter(Mandatory, ParameterSetName = 'switchover')] [switch] $Planned,
        [Parameter(Mandatory, ParameterSetName = 'test')] [switch] $AsTest,
        [Parameter(Mandatory, ParameterSetName = 'failover')] [switch] $Unplanned,
        [Parameter(ParameterSetName = 'switchover')] [switch] $Cold,
        [Parameter(ParameterSetName = 'failover')] [switch] $Force,
        [Parameter(ParameterSetName = 'test')] [timespan] $KeepFor = '00:00:00'
    )
    process {
        Invoke-Reported $PSCmdlet $Name {
            $mode = $Planned ? 'switchover' : $Unplanned ? 'failover' : 'test'
            if (-not $PSCmdlet.ShouldProcess($Name, "Run the plan as a $mode")) { return }
            $run = @{ mode = $mode; cold = [bool] $Cold; keep_s = [long] $KeepFor.TotalSeconds }
            if ($Force) { $run.force = $true }
            Invoke-Recovery "$mode of $Name" (Format-Path '/recovery-plans/{0}/run' $Name) $run
        }
    }
}
