function Get-BwVMProtection {
    <#
    .SYNOPSIS
    Gets whether each VM would fail over, could be restored, and would start at the recovery site.
    .PARAMETER Test
    Repeats the tests now, instead of returning their last results.
    .EXAMPLE
    Get-BwVMProtection -Test | Where-Object { $_.Backup.State -ne 'ready' }
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.Protection')]
    param(
        [Parameter(Position = 0, ValueFromPipelineByPropertyName)] [SupportsWildcards()] [string[]] $Name,
        [switch] $Test
    )
    process {
        Invoke-Reported $PSCmdlet $Name {
            $isExact = $Name -and -not [WildcardPattern]::ContainsWildcardCharacters("$Name")
            Get-Paged /protection items @{ test = $Test ? 'true' : 'false'; vms = $isExact ? $Name : @() } |
                Where-Object { $isExact -or (Test-Name $_.vm $Name) } | ForEach-Object { ConvertTo-Object $_ Protection }
        }
    }
}

function Protect-BwVM {
    <#
    .SYNOPSIS
    Turns fault tolerance on. Get-BwVMProtection shows when the standby is ready.
    .PARAMETER DropWhenBehind
    Gives the standby up if it cannot follow, instead of slowing the guest.
    .EXAMPLE
    Protect-BwVM db-1
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [switch] $DropWhenBehind
    )
    process {
        $edit = @{ fault_tolerance = $DropWhenBehind ? 'drop' : 'slow-down' }
        Invoke-VMChange $PSCmdlet $VM 'Keep a standby of the VM' { Invoke-VMRequest $args[0] /profile $edit PATCH }
    }
}

function Unprotect-BwVM {
    <#
    .SYNOPSIS
    Turns fault tolerance off.
    .EXAMPLE
    Unprotect-BwVM db-1
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM
    )
    process { Invoke-VMChange $PSCmdlet $VM "Remove the VM's standby" { Invoke-VMRequest $args[0] /profile @{ fault_tolerance = 'off' } PATCH } }
}
