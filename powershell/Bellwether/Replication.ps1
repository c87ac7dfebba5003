# A replication is named by its group, or by any of its VMs.

function Get-ReplicationSetting($Given) {
    $settings = @{
        rpo_ms      = $Given.ContainsKey('ReplicationFrequencySec') ? 1000 * $Given.ReplicationFrequencySec : $null
        journal_s   = $Given.ContainsKey('RecoveryHistory') ? [long] $Given.RecoveryHistory.TotalSeconds : $null
        bytes_per_s = $Given.BytesPerSecond
    }
    if ($Given.ContainsKey('RequireBackups')) { $settings.require_backups = $Given.RequireBackups }
    $settings
}

function Edit-Replication($Cmdlet, [string] $Name, [string] $Action, [hashtable] $Body) {
    Invoke-Reported $Cmdlet $Name {
        if ($Cmdlet.ShouldProcess($Name, $Action)) { $null = Invoke-Api PATCH (Format-Path '/replications/{0}' $Name) $Body }
    }
}

function Get-BwReplication {
    <#
    .SYNOPSIS
    Gets the replications to and from other sites, by their own name or that of a VM.
    .EXAMPLE
    Get-BwReplication | Where-Object { $_.AchievedRpoMs -gt $_.Settings.RpoMs }
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.Replication')]
    param([Parameter(Position = 0)] [SupportsWildcards()] [string[]] $Name)
    Invoke-Reported $PSCmdlet $Name {
        Get-Paged /replications replications |
            Where-Object { (@($_.name) + $_.vms).Where({ Test-Name $_ $Name }) } | ForEach-Object { ConvertTo-Object $_ Replication }
    }
}

function Enable-BwVMReplication {
    <#
    .SYNOPSIS
    Replicates VMs to a paired site. The first copy continues in the background.
    .PARAMETER Group
    The consistency group to create or join.
    .PARAMETER ReplicationFrequencySec
    The recovery point objective.
    .PARAMETER RecoveryHistory
    How far back the recovery points reach.
    .PARAMETER RequireBackups
    Whether a VM that is in a backup policy at one site is not ready until it is in one at the other.
    .EXAMPLE
    Enable-BwVMReplication db-1 -Site west -ReplicationFrequencySec 30
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.Replication')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name', 'VMName')] [SupportsWildcards()] [object[]] $VM,
        [Parameter(Mandatory)] [Alias('ReplicaServerName')] [string] $Site,
        [string] $Group,
        [uint32] $ReplicationFrequencySec,
        [timespan] $RecoveryHistory,
        [uint64] $BytesPerSecond,
        [bool] $RequireBackups
    )
    process {
        $wanted = @{ site = $Site; group = $Group; settings = Get-ReplicationSetting $PSBoundParameters }
        Invoke-VMChange $PSCmdlet $VM "Replicate the VM to $Site" {
            param($target)
            ConvertTo-Object (Invoke-Api POST /replications ($wanted + @{ vms = @($target.Id) })) Replication
        }
    }
}

function Set-BwVMReplication {
    <#
    .SYNOPSIS
    Changes the settings of a replication.
    .PARAMETER ReplicationFrequencySec
    The recovery point objective.
    .PARAMETER RecoveryHistory
    How far back the recovery points reach.
    .PARAMETER RequireBackups
    Whether a VM that is in a backup policy at one site is not ready until it is in one at the other.
    .EXAMPLE
    Set-BwVMReplication db-1 -RecoveryHistory '04:00:00'
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [Alias('VMName')] [string] $Name,
        [uint32] $ReplicationFrequencySec,
        [timespan] $RecoveryHistory,
        [uint64] $BytesPerSecond,
        [bool] $RequireBackups
    )
    process { Edit-Replication $PSCmdlet $Name 'Change the replication' @{ settings = Get-ReplicationSetting $PSBoundParameters } }
}

function Suspend-BwVMReplication {
    <#
    .SYNOPSIS
    Pauses a replication.
    .EXAMPLE
    Get-BwReplication | Suspend-BwVMReplication
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [Alias('VMName')] [string] $Name
    )
    process { Edit-Replication $PSCmdlet $Name 'Pause the replication' @{ paused = $true } }
}

function Resume-BwVMReplication {
    <#
    .SYNOPSIS
    Resumes a paused replication.
    .EXAMPLE
    Resume-BwVMReplication db-1
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [Alias('VMName')] [string] $Name
    )
    process { Edit-Replication $PSCmdlet $Name 'Resume the replication' @{ paused = $false } }
}

function Remove-BwVMReplication {
    <#
    .SYNOPSIS
    Ends a replication, for its whole group, and deletes the replica.
    .EXAMPLE
    Remove-BwVMReplication db-1
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [Alias('VMName')] [string] $Name
    )
    process {
        Invoke-Reported $PSCmdlet $Name {
            if (-not $PSCmdlet.ShouldProcess($Name, 'End the replication, also for the rest of its group, and delete the replicas')) { return }
            $null = Invoke-Api DELETE (Format-Path '/replications/{0}' $Name)
        }
    }
}

function Get-BwRecoveryPoint {
    <#
    .SYNOPSIS
    Gets the recovery points of a replication.
    .EXAMPLE
    Get-BwRecoveryPoint db-1
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.RecoveryPoint')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ValueFromPipelineByPropertyName)] [Alias('VMName')] [string] $Name
    )
    process {
        Invoke-Reported $PSCmdlet $Name {
            Get-Paged (Format-Path '/replications/{0}/points' $Name) items | ForEach-Object { ConvertTo-Object $_ RecoveryPoint }
        }
    }
}

function Remove-BwRecoveryPoint {
    <#
    .SYNOPSIS
    Deletes a point that was kept, such as the writes that a failover has left behind.
    .EXAMPLE
    Get-BwRecoveryPoint db-1 | Where-Object Kind -eq unreplicated | Remove-BwRecoveryPoint db-1
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param(
        [Parameter(Mandatory, Position = 0)] [Alias('VMName')] [string] $Name,
        [Parameter(Mandatory, Position = 1, ValueFromPipelineByPropertyName)] [uint64] $Number
    )
    process {
        Invoke-Reported $PSCmdlet $Name {
            if (-not $PSCmdlet.ShouldProcess($Name, "Delete the recovery point $Number")) { return }
            $null = Invoke-Api DELETE (Format-Path "/replications/{0}/points/$Number" $Name)
        }
    }
}
