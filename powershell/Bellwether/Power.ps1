# Confirms and runs one change for each VM. -NoWait and -PassThru are those of the calling command.
function Invoke-VMChange($Cmdlet, [object[]] $VM, [string] $Description, [scriptblock] $Change) {
    Invoke-ForEach $Cmdlet VM $VM {
        param($target)
        if (-not $Cmdlet.ShouldProcess($target.Name, $Description)) { return }
        & $Change $target
        $options = $Cmdlet.MyInvocation.BoundParameters
        if ($options['PassThru'] -and -not $options['NoWait']) { Read-VM $target.Id }
    }
}

function Format-MigrationPlan($Plan) {
    if ($Plan.refusals) { return "$($Plan.vm) would not migrate: $($Plan.refusals -join '; ')" }
    $text = "Migrate $($Plan.vm) from $($Plan.source) to $($Plan.destination)"
    if ($effort = $Plan.effort) { $text += ' in about {0:0.#} s, with {1:0.#} ms of downtime' -f ($effort.duration_ms / 1000), ($effort.outage_us / 1000) }
    "$text. $($Plan.why)"
}

function Start-BwVM {
    <#
    .SYNOPSIS
    Starts VMs. A saved VM resumes from its saved state.
    .PARAMETER Node
    The node to run them on. By default the cluster chooses.
    .PARAMETER NoWait
    Returns the task instead of waiting for it.
    .EXAMPLE
    Get-BwVM -State stopped | Start-BwVM
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM', 'Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [string] $Node,
        [switch] $NoWait,
        [switch] $PassThru
    )
    process {
        Invoke-VMChange $PSCmdlet $VM 'Start the VM' {
            param($target)
            $route = (Read-VM $target.Id).State -eq 'saved' ? '/restore' : '/start'
            Invoke-VMRequest $target $route @{ node = $Node } -NoWait:$NoWait
        }
    }
}

function Stop-BwVM {
    <#
    .SYNOPSIS
    Shuts the guests of VMs down.
    .PARAMETER TurnOff
    Powers off without asking the guest. Data that it has not written to disk is lost.
    .PARAMETER NoWait
    Returns the task instead of waiting for it.
    .EXAMPLE
    Stop-BwVM web-1
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM', 'Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [switch] $TurnOff,
        [switch] $NoWait,
        [switch] $PassThru
    )
    process {
        $route, $what = $TurnOff ? ('/stop', 'Power the VM off, losing unsaved data') : ('/shutdown', 'Shut the guest down')
        Invoke-VMChange $PSCmdlet $VM $what { Invoke-VMRequest $args[0] $route -NoWait:$NoWait }
    }
}

function Restart-BwVM {
    <#
    .SYNOPSIS
    Shuts VMs down and starts them again, possibly on another node.
    .PARAMETER TurnOff
    Powers off without asking the guest. Data that it has not written to disk is lost.
    .PARAMETER NoWait
    Returns the task instead of waiting for it.
    .EXAMPLE
    Get-BwVM -Tag tier=web | Restart-BwVM
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM', 'Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [switch] $TurnOff,
        [switch] $NoWait,
        [switch] $PassThru
    )
    process {
        $route, $what = $TurnOff ? ('/stop', 'Reset the VM, losing unsaved data') : ('/shutdown', 'Restart the VM')
        Invoke-VMChange $PSCmdlet $VM $what {
            param($target)
            $reply = Invoke-IfSupported (Format-Path '/vms/{0}/reboot' $target.Id) @{ hard = [bool] $TurnOff }
            if ($reply) { return Complete-Request $reply -NoWait:$NoWait }
            Invoke-VMRequest $target $route
            Invoke-VMRequest $target /start -NoWait:$NoWait
        }
    }
}

function Suspend-BwVM {
    <#
    .SYNOPSIS
    Pauses the vCPUs of VMs. Their memory stays on their nodes.
    .EXAMPLE
    Suspend-BwVM web-1
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [switch] $PassThru
    )
    process {
        Invoke-VMChange $PSCmdlet $VM 'Pause the VM' { Invoke-VMRequest $args[0] /pause }
    }
}

function Resume-BwVM {
    <#
    .SYNOPSIS
    Resumes paused VMs.
    .EXAMPLE
    Get-BwVM -State paused | Resume-BwVM
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [switch] $PassThru
    )
    process {
        Invoke-VMChange $PSCmdlet $VM 'Resume the VM' { Invoke-VMRequest $args[0] /resume }
    }
}

function Save-BwVM {
    <#
    .SYNOPSIS
    Saves the memory of VMs to the shared storage, and stops them. Start-BwVM resumes them.
    .PARAMETER NoWait
    Returns the task instead of waiting for it.
    .EXAMPLE
    Save-BwVM web-1 -Compress
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM', 'Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [switch] $Compress,
        [switch] $NoWait,
        [switch] $PassThru
    )
    process {
        Invoke-VMChange $PSCmdlet $VM 'Save the VM' { Invoke-VMRequest $args[0] /save @{ compress = [bool] $Compress } -NoWait:$NoWait }
    }
}

function Move-BwVM {
    <#
    .SYNOPSIS
    Migrates running VMs to other nodes. -WhatIf and -Confirm show the destination and the expected downtime.
    .PARAMETER Node
    The destination. By default the cluster chooses one for each VM.
    .PARAMETER Via
    The path of the VM's memory: Storage or Network. By default the cluster's setting applies.
    .PARAMETER NoWait
    Returns the task instead of waiting for it.
    .EXAMPLE
    Get-BwVM | Where-Object Node -eq n1 | Move-BwVM
    .EXAMPLE
    Move-BwVM db-1 n3 -WhatIf
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM', 'Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [Parameter(Position = 1)] [Alias('Destination')] [string] $Node,
        [ValidateSet('Storage', 'Network')] [string] $Via,
        [switch] $NoWait,
        [switch] $PassThru
    )
    process {
        Invoke-ForEach $PSCmdlet VM $VM {
            param($target)
            $text = "Migrate $($target.Name)"
            $request = @{ node = $Node; via = "$Via".ToLowerInvariant() }
            # A plan samples the guest for a second, so it is made only if someone reads it.
            if (Test-Preview) { $text = Format-MigrationPlan (Invoke-Api GET (Format-Path '/vms/{0}/migration-plan' $target.Id) -Query $request) }
            if (-not $PSCmdlet.ShouldProcess($text, $text, 'Migrate the VM?')) { return }
            Invoke-VMRequest $target /migrate $request -NoWait:$NoWait
            if ($PassThru -and -not $NoWait) { Read-VM $target.Id }
        }
    }
}
