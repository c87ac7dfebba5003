function Get-BwBackup {
    <#
    .SYNOPSIS
    Gets backups, the oldest of each repository first.
    .PARAMETER VMName
    The names of VMs, or the last names of deleted ones. Wildcards are allowed. A VM from the pipeline is found by its ID.
    .PARAMETER Repository
    The default is every repository.
    .EXAMPLE
    Get-BwVM db-1 | Get-BwBackup | Sort-Object Time | Select-Object -Last 1
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.Backup')]
    param(
        [Parameter(Position = 0, ValueFromPipelineByPropertyName)] [Alias('Name')] [SupportsWildcards()] [string[]] $VMName = '*',
        [string[]] $Repository
    )
    begin { $patterns, $ids = [Collections.Generic.List[string]]::new(), [Collections.Generic.List[string]]::new() }
    process {
        if ($MyInvocation.ExpectingInput -and $_.PSObject.TypeNames -contains 'Bellwether.VM') { $ids.Add($_.Id) }
        else { $patterns.AddRange($VMName) }
    }
    end {
        if (-not $patterns.Count -and -not $ids.Count) { return }
        $places = $Repository ?? (Invoke-Reported $PSCmdlet $null { Get-Paged /repositories repositories | ForEach-Object { $_.name } })
        foreach ($place in $places) {
            Invoke-Reported $PSCmdlet $place {
                Get-Paged /backups items @{ repository = $place } | ForEach-Object {
                    # A cluster of release 0.2 reports only the name that the VM had.
                    $name = $_['vm_name'] ?? $_.vm
                    if ($_.vm_id -in $ids -or ($patterns.Count -and (Test-Name $name $patterns))) { ConvertTo-Object $_ Backup }
                }
            }
        }
    }
}

function Backup-BwVM {
    <#
    .SYNOPSIS
    Backs up VMs one after the other, and returns the backups. Ctrl+C cancels the backup that is running.
    .PARAMETER Repository
    It can be left out if the cluster has only one.
    .PARAMETER Freeze
    Try freezes the guest's file systems if it can, Require fails if it cannot, and Never leaves the guest alone.
    .PARAMETER Detach
    Returns the task instead of waiting for it, so the backups of several VMs run at the same time.
    .EXAMPLE
    Get-BwVM -Tag backup | Backup-BwVM -Repository nas
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.Backup', 'Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [string] $Repository,
        [ValidateSet('Try', 'Require', 'Never')] [string] $Freeze = 'Try',
        [Alias('NoWait')] [switch] $Detach
    )
    process {
        Invoke-VMChange $PSCmdlet $VM 'Back up the VM' {
            param($target)
            $request = @{ repository = $Repository; vms = @($target.Id); no_freeze = $Freeze -eq 'Never'; require_freeze = $Freeze -eq 'Require' }
            $result = Invoke-Work "back up $($target.Name)" /backups $request -Detach:$Detach
            if ($Detach) { return $result }
            foreach ($backup in $result.backups) { ConvertTo-Object $backup Backup }
        }
    }
}
