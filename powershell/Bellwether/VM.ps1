function ConvertTo-MiB([uint64] $Bytes) {
    if (-not $Bytes -or $Bytes % 2MB) { throw (Get-Failure invalid_argument "$Bytes bytes of memory is not a multiple of 2 MiB" 'give a size such as 512MB or 4GB') }
    [uint64] ($Bytes / 1MB)
}

function ConvertTo-TagMap([hashtable] $Tag) {
    $map = @{}
    foreach ($entry in $Tag.GetEnumerator()) { $map["$($entry.Key)"] = "$($entry.Value)" }
    $map
}

function Get-NetworkNic([string] $Name) {
    $found = Get-Paged /networks networks | Where-Object name -CEQ $Name
    if (-not $found) { throw (Get-Failure not_found "there is no network $Name" 'list them with Invoke-BwApi /networks -List networks') }
    @{ bridge = $found.bridge; vlan = $found.vlan }
}

function Get-BwVM {
    <#
    .SYNOPSIS
    Gets VMs.
    .PARAMETER Name
    Names, IDs or wildcard patterns. A name without wildcards that does not exist is an error.
    .PARAMETER Tag
    KEY or KEY=VALUE. A VM must have all of them.
    .EXAMPLE
    Get-BwVM web-* -State running
    .EXAMPLE
    Get-BwVM -Tag tier=db | Select-Object Name, Node, LastBackup
    #>
    [CmdletBinding()]
    [OutputType('Bellwether.VM')]
    param(
        [Parameter(Position = 0, ValueFromPipeline)] [SupportsWildcards()] [ValidateNotNullOrEmpty()] [string[]] $Name = '*',
        [string] $Node,
        [ValidateSet('stopped', 'starting', 'running', 'paused', 'saving', 'saved', 'restoring', 'stopping', 'failed', 'unknown')]
        [string] $State,
        [string[]] $Tag,
        [string] $Pool
    )
    begin { $seen = [Collections.Generic.HashSet[string]]::new() }
    process {
        $filter = @{ node = $Node; state = $State.ToLowerInvariant(); tags = $Tag; pool = $Pool }
        foreach ($pattern in $Name) {
            Invoke-Reported $PSCmdlet $pattern {
                # The cluster applies the filter, and does so only to lists.
                if (($Node -or $State -or $Tag -or $Pool) -and -not [WildcardPattern]::ContainsWildcardCharacters($pattern)) {
                    $known = Read-VM $pattern
                    Find-VM * ($filter + @{ search = $known.Name }) | Where-Object Id -EQ $known.Id
                }
                else { Find-VM $pattern $filter }
            } | Where-Object { $seen.Add($_.Id) }
        }
    }
}

function New-BwVM {
    <#
    .SYNOPSIS
    Creates a VM with a managed disk, and returns it. Ctrl+C cancels the copy of its image.
    .PARAMETER Memory
    In bytes, such as 4GB.
    .PARAMETER Image
    The image that is copied to its disk.
    .PARAMETER DiskSize
    In bytes. Without -Image the disk is empty; with it, the default is the image's size.
    .PARAMETER Network
    Named networks. The VM gets one NIC on each.
    .PARAMETER SshKey
    Public keys, which cloud-init installs for -User or the image's default user.
    .PARAMETER Kernel
    The path of a kernel on the nodes to boot directly. It needs the permission host.paths.
    .PARAMETER Detach
    Returns the task instead of waiting for it. Without -Image nothing is copied, and there may be no task to return.
    With -Start, the result of that task has the StartTask.
    .EXAMPLE
    New-BwVM web-1 -Image debian -Memory 2GB -Vcpus 2 -DiskSize 20GB -Network lan -SshKey (Get-Content ~/.ssh/id_ed25519.pub) -Start
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM', 'Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [string] $Name,
        [uint64] $Memory = 1GB,
        [ValidateRange(1, 64)] [int] $Vcpus = 1,
        [string] $Image,
        [uint64] $DiskSize,
        [string] $Storage,
        [string[]] $Network,
        [string] $Pool,
        [hashtable] $Tag = @{},
        [string] $Description,
        [string] $User,
        [string[]] $SshKey,
        [string] $Kernel,
        [string] $KernelCommandLine,
        [switch] $Start,
        [Alias('NoWait')] [switch] $Detach
    )
    process {
        Invoke-Reported $PSCmdlet $Name {
            $spec = @{ name = $Name; vcpus = $Vcpus; memory_mib = ConvertTo-MiB $Memory; kernel = $Kernel; cmdline = $KernelCommandLine }
            $spec.nics = @(foreach ($one in $Network) { Get-NetworkNic $one })
            $request = @{ vm = @{ spec = $spec; pool = $Pool }; edit = @{ set_tags = ConvertTo-TagMap $Tag; description = $Description } }
            if ($Image -or $DiskSize) {
                $spec.disks = @(@{ format = 'raw' })
                $request.new_disks = @(@{ image = $Image; bytes = $DiskSize; storage = $Storage })
            }
            if ($User -or $SshKey) { $request.cloud_init = @{ user = $User; ssh_keys = @($SshKey | Where-Object { $_ }) } }
            if (-not $PSCmdlet.ShouldProcess($Name, "Create a VM with $Vcpus vCPUs and $($spec.memory_mib) MiB")) { return }
            if ($Start) { $request.start = $true }
            $result = Invoke-Work "create $Name" /provision $request -Detach:$Detach
            # Cluster version 2 stores no result to return after a lost connection.
            $id = $result.vm_id ?? $Name
            if ($result.start_task) { $null = Wait-Task $result.start_task }
            # A leader of release 0.2 starts nothing, and answers only when the work has ended.
            elseif ($Start -and $result.Outcome -notin 'running', 'failed' -and (Read-VM $id).Desired -ne 'running') {
                $null = Invoke-VMRequest @{ Id = $id } /start -NoWait:$Detach
            }
            if ($Detach) { $result } else { Read-VM $id }
        }
    }
}

function Set-BwVM {
    <#
    .SYNOPSIS
    Changes VMs. New memory and vCPUs take effect after a running VM's next stop.
    .PARAMETER Memory
    In bytes, such as 4GB.
    .PARAMETER Tag
    Tags to add or change. The others stay.
    .PARAMETER Priority
    VMs with a higher number are restarted first.
    .PARAMETER PreferredOwner
    The preferred nodes, most preferred first. @() removes the preference.
    .EXAMPLE
    Get-BwVM web-* | Set-BwVM -Memory 4GB -Tag @{ tier = 'web' }
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [ValidateNotNullOrEmpty()] [string] $NewName,
        [uint64] $Memory,
        [ValidateRange(1, 64)] [int] $Vcpus,
        [uint32] $Priority,
        [ValidateNotNull()] [AllowEmptyCollection()] [string[]] $PreferredOwner,
        [string] $Description,
        [ValidateNotNull()] [hashtable] $Tag,
        [ValidateNotNullOrEmpty()] [string[]] $RemoveTag,
        [switch] $PassThru
    )
    process {
        $given = $PSBoundParameters
        Invoke-ForEach $PSCmdlet VM $VM {
            param($target)
            $hardware, $rules, $edit, $request = @{}, @{}, @{}, @{}
            switch ($given.Keys) {
                NewName { $request.name = $NewName }
                Memory { $hardware.memory_mib = ConvertTo-MiB $Memory }
                Vcpus { $hardware.vcpus = $Vcpus }
                Priority { $rules.priority = $Priority }
                PreferredOwner { $rules.preferred_owners = @{ nodes = $PreferredOwner } }
                Description { $edit.description = $Description }
                Tag { $edit.set_tags = ConvertTo-TagMap $Tag }
                RemoveTag { $edit.remove_tags = $RemoveTag }
            }
            if ($hardware.Count) { $request.hardware = $hardware }
            if ($rules.Count) { $request.changes = $rules }
            if (-not ($request.Count + $edit.Count)) { throw (Get-Failure invalid_argument 'no change was given' 'see Get-Help Set-BwVM') }
            if (-not $PSCmdlet.ShouldProcess($target.Name, 'Change the VM')) { return }
            if ($request.Count) { Invoke-VMRequest $target '' $request PATCH }
            if ($edit.Count) { Invoke-VMRequest $target /profile $edit PATCH }
            $changed = Read-VM $target.Id
            if ($hardware.Count -and $changed.NextChanges) { Write-Warning "$($changed.Name), after its next stop: $($changed.NextChanges -join '; ')" }
            if ($PassThru) { $changed }
        }
    }
}

function Remove-BwVM {
    <#
    .SYNOPSIS
    Deletes VMs that have no checkpoints. It asks first, unless -Confirm:$false is given.
    .PARAMETER DeleteDisks
    Also deletes the managed disks that no other VM uses. Otherwise they are kept.
    .EXAMPLE
    Get-BwVM test-* | Remove-BwVM -DeleteDisks -WhatIf
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [switch] $DeleteDisks
    )
    process {
        Invoke-ForEach $PSCmdlet VM $VM {
            param($target)
            $current = Read-VM $target.Id
            if ($current.RestoringBackup -and -not $DeleteDisks) {
                throw (Get-Failure failed_precondition "cannot keep the disks of VM $($current.Name): their restore is not complete" 'wait for the restore, or add -DeleteDisks')
            }
            if ($current.Checkpoints) {
                throw (Get-Failure failed_precondition "VM $($current.Name) has checkpoints: $($current.Checkpoints.Name -join ', ')" 'delete them with Remove-BwVMCheckpoint first')
            }
            $disks = @(if ($DeleteDisks) {
                    Get-Paged /volumes volumes @{ kind = 'disk' } |
                        Where-Object { $current.ManagedDisks.Contains($_.path) -and -not ($_.used_by -cne $current.Name) }
                })
            $what = 'Delete the VM' + ($current.StateFile ? ', its saved state' : '') + ($disks ? " and the disks $($disks.name -join ', ')" : '')
            if (-not $PSCmdlet.ShouldProcess($current.Name, $what)) { return }
            if ($disks -and (Invoke-IfSupported (Format-Path '/vms/{0}/purge' $current.Id) @{ only_disks = @($disks.path) })) { return }
            Invoke-VMRequest $current '' -Method DELETE
            foreach ($disk in $disks) { $null = Invoke-Api DELETE (Format-Path '/volumes/disk/{0}' $disk.name) }
        }
    }
}

function Remove-BwVMCheckpoint {
    <#
    .SYNOPSIS
    Deletes checkpoints of VMs. It asks first, unless -Confirm:$false is given.
    .PARAMETER CheckpointName
    Wildcards are allowed.
    .EXAMPLE
    Remove-BwVMCheckpoint db-1 -CheckpointName before-upgrade
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [Parameter(Mandatory, Position = 1)] [SupportsWildcards()] [string] $CheckpointName
    )
    process {
        Invoke-ForEach $PSCmdlet VM $VM {
            param($target)
            $checkpoints = @((Read-VM $target.Id).Checkpoints | Where-Object { $_ -and $_.Name -clike $CheckpointName })
            if (-not $checkpoints -and -not [WildcardPattern]::ContainsWildcardCharacters($CheckpointName)) {
                throw (Get-Failure not_found "VM $($target.Name) has no checkpoint $CheckpointName" 'see the Checkpoints of Get-BwVM')
            }
            foreach ($checkpoint in $checkpoints) {
                if (-not $PSCmdlet.ShouldProcess($target.Name, "Delete the checkpoint $($checkpoint.Name)")) { continue }
                $route = $checkpoint.DisksOnly ? '/disk-checkpoints/{0}' : '/checkpoints/{0}'
                Invoke-VMRequest $target (Format-Path $route $checkpoint.Name) -Method DELETE
            }
        }
    }
}

function Checkpoint-BwVM {
    <#
    .SYNOPSIS
    Takes a checkpoint: of the memory and disks of a running VM, or of the disks of a stopped one.
    .PARAMETER CheckpointName
    The default is made from the time.
    .PARAMETER Thin
    Keeps only the blocks that are overwritten later. -Thin:$false makes full copies. The default is the cluster's.
    .PARAMETER Detach
    Returns the task instead of waiting for it.
    .EXAMPLE
    Checkpoint-BwVM db-1 -CheckpointName before-upgrade
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType('Bellwether.VM', 'Bellwether.Task')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] [Alias('Name')] [SupportsWildcards()] [object[]] $VM,
        [Parameter(Position = 1)] [string] $CheckpointName = [datetime]::UtcNow.ToString('yyyyMMdd-HHmmss', [cultureinfo]::InvariantCulture),
        [switch] $PassThru,
        [switch] $Thin,
        [Alias('NoWait')] [switch] $Detach
    )
    process {
        $checkpointRequest = @{ name = $CheckpointName }
        if ($PSBoundParameters.ContainsKey('Thin')) { $checkpointRequest.thin = [bool] $Thin }
        Invoke-ForEach $PSCmdlet VM $VM {
            param($target)
            if (-not $PSCmdlet.ShouldProcess($target.Name, "Take the checkpoint $CheckpointName")) { return }
            if ((Read-VM $target.Id).State -in 'stopped', 'failed') {
                $route = Format-Path '/vms/{0}/disk-checkpoints' $target.Id
                $task = Invoke-Work "checkpoint $($target.Name)" $route $checkpointRequest.Clone() -Detach:$Detach
                if ($Detach -and $task) { $task }
            }
            else { Invoke-VMRequest $target /checkpoints $checkpointRequest.Clone() -NoWait:$Detach }
            if ($PassThru -and -not $Detach) { Read-VM $target.Id }
        }
    }
}
