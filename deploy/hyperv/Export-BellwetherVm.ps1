#Requires -Version 5.1
<#
.SYNOPSIS
Describes the VMs of this Hyper-V host for `bell vm import`.
.DESCRIPTION
Writes one JSON file for each VM, and returns the files. It copies no disk, and without -Warm it changes no VM. Run it
on the VMs' host as an administrator.
.PARAMETER Name
The VMs, with wildcards. The default is all.
.PARAMETER Path
The directory for the files. It is created if it is missing.
.PARAMETER GuestOS
What the VMs run: Windows, Linux, or a distribution such as Ubuntu or RHEL. Hyper-V does not record it, and it decides
the VMs' devices and clock.
.PARAMETER Warm
Takes a checkpoint named "Bellwether warm import" of each running VM, for `bell vm import --warm`. Keep it until the
cutover has finished.
.EXAMPLE
.\Export-BellwetherVm.ps1 -Name web-* -Path D:\export -GuestOS Ubuntu
#>
[CmdletBinding()]
param(
    [string[]] $Name = '*',
    [string] $Path = '.',
    [string] $GuestOS = '',
    [switch] $Warm
)
$ErrorActionPreference = 'Stop'

# Runs a cmdlet that older versions of Hyper-V lack.
function Get-IfSupported([string] $Command, $VM) {
    if (Get-Command $Command -ErrorAction SilentlyContinue) { & $Command -VM $VM }
}

function Get-DriveLabel($Drive) {
    '{0}{1}:{2}' -f $Drive.ControllerType, $Drive.ControllerNumber, $Drive.ControllerLocation
}

function Get-BiosGuid($VM) {
    $filter = "InstanceID = 'Microsoft:$($VM.Id)'"
    (Get-CimInstance -Namespace root\virtualization\v2 -ClassName Msvm_VirtualSystemSettingData -Filter $filter).BIOSGUID
}

function Get-Boot($VM, $Drives) {
    $boot = @{ Order = @(); Disk = ''; SecureBoot = $false; Template = '' }
    if ($VM.Generation -eq 1) {
        $words = @{ CD = 'cdrom'; IDE = 'disk'; LegacyNetworkAdapter = 'network' }
        foreach ($device in (Get-VMBios -VM $VM).StartupOrder) {
            if ($words.ContainsKey("$device")) { $boot.Order += $words["$device"] }
        }
        return $boot
    }
    $firmware = Get-VMFirmware -VM $VM
    $boot.SecureBoot = "$($firmware.SecureBoot)" -eq 'On'
    $boot.Template = "$($firmware.SecureBootTemplate)"
    foreach ($entry in $firmware.BootOrder) {
        $drive = $Drives | Where-Object { $_.Id -eq $entry.Device.Id }
        if ($drive -and -not $boot.Disk) { $boot.Disk = Get-DriveLabel $drive }
        if ("$($entry.BootType)" -eq 'Network') { $boot.Order += 'network' }
        elseif ("$($entry.BootType)" -eq 'Drive' -and -not $drive) { $boot.Order += 'cdrom' }
        else { $boot.Order += 'disk' }
    }
    $boot
}

# Takes a checkpoint of the VM's own type, and returns whether that worked. One VM's failure must not stop the others.
function New-WarmCheckpoint($VM) {
    try {
        $null = Checkpoint-VM -VM $VM -SnapshotName "Bellwether warm import $(Get-Date -Format s)"
        $true
    } catch {
        Write-Warning "$($VM.Name) has no checkpoint for a warm import; check its CheckpointType, or shut it down: $_"
        $false
    }
}

function ConvertTo-Disk($Drive, [bool] $IsFrozen) {
    $frozen = if ($IsFrozen -and $Drive.Path -and $null -eq $Drive.DiskNumber) { (Get-VHD -Path $Drive.Path).ParentPath }
    [ordered]@{
        label        = [string](Get-DriveLabel $Drive)
        path         = "$($Drive.Path)"
        frozen_path  = "$frozen"
        pass_through = $null -ne $Drive.DiskNumber
        shared       = [bool]$Drive.SupportPersistentReservations
        maximum_iops = [long]$Drive.MaximumIOPS
    }
}

function ConvertTo-Nic($Adapter) {
    $vlan = Get-VMNetworkAdapterVlan -VMNetworkAdapter $Adapter
    [ordered]@{
        mac                     = "$($Adapter.MacAddress)"
        switch                  = "$($Adapter.SwitchName)"
        mac_spoofing            = "$($Adapter.MacAddressSpoofing)" -eq 'On'
        maximum_bits_per_second = [long]$Adapter.BandwidthSetting.MaximumBandwidth
        vlan_mode               = "$($vlan.OperationMode)"
        access_vlan             = [int]$vlan.AccessVlanId
        native_vlan             = [int]$vlan.NativeVlanId
        allowed_vlans           = "$($vlan.AllowedVlanIdListString)"
    }
}

# Names the features in use that an import does not keep.
function Get-OtherSetting($VM, $Drives, $Adapters) {
    $processor = Get-VMProcessor -VM $VM
    if ($processor.Reserve -gt 0 -or $processor.Maximum -lt 100 -or $processor.RelativeWeight -ne 100) {
        'processor resource control'
    }
    if ($processor.ExposeVirtualizationExtensions) { 'nested virtualization' }
    if (Get-VMSnapshot -VM $VM) { 'checkpoints' }
    if (Get-VMComPort -VM $VM | Where-Object { $_.Path }) { 'COM ports' }
    if ($VM.FloppyDrive.Path) { 'floppy disk' }
    if ($VM.AutomaticStartDelay -gt 0) { 'start delay' }
    if (Get-IfSupported Get-VMAssignableDevice $VM) { 'assigned PCI devices' }
    if (Get-IfSupported Get-VMGpuPartitionAdapter $VM) { 'GPU partitions' }
    if ($Drives | Where-Object { $_.MinimumIOPS -gt 0 }) { 'minimum IOPS' }
    if ($Adapters.BandwidthSetting | Where-Object { $_.MinimumBandwidthAbsolute -gt 0 -or $_.MinimumBandwidthWeight -gt 0 }) {
        'minimum bandwidth'
    }
    if ($Adapters | Where-Object { "$($_.IsolationSetting.IsolationMode)" -notin '', 'None' -or $_.VirtualSubnetId -gt 0 }) {
        'network isolation'
    }
    if ($Adapters | Where-Object { "$($_.DhcpGuard)" -eq 'On' }) { 'DHCP guard' }
    if ($Adapters | Where-Object { "$($_.RouterGuard)" -eq 'On' }) { 'router guard' }
    if ($Adapters | Where-Object { "$($_.PortMirroringMode)" -in 'Source', 'Destination' }) { 'port mirroring' }
    if ($Adapters | Where-Object { $_.IovWeight -gt 0 }) { 'SR-IOV' }
    if ($Adapters | Where-Object { $_.AclList -or $_.ExtendedAclList }) { 'port ACLs' }
}

# Every value is cast, because the two editions of PowerShell write enumerations and missing values differently.
function ConvertTo-Inventory($VM, [bool] $IsFrozen) {
    $drives = @(Get-VMHardDiskDrive -VM $VM | Sort-Object ControllerType, ControllerNumber, ControllerLocation)
    $adapters = @(Get-VMNetworkAdapter -VM $VM)
    $boot = Get-Boot $VM $drives
    $security = Get-IfSupported Get-VMSecurity $VM
    [ordered]@{
        format                 = 'bellwether-hyperv'
        version                = 1
        name                   = "$($VM.Name)"
        notes                  = "$($VM.Notes)"
        state                  = "$($VM.State)"
        generation             = [int]$VM.Generation
        guest_os               = $GuestOS
        bios_guid              = "$(Get-BiosGuid $VM)"
        processor_count        = [int]$VM.ProcessorCount
        memory_startup_bytes   = [long]$VM.MemoryStartup
        dynamic_memory         = [bool]$VM.DynamicMemoryEnabled
        secure_boot            = $boot.SecureBoot
        secure_boot_template   = $boot.Template
        tpm                    = [bool]$security.TpmEnabled
        shielded               = [bool]$security.Shielded
        automatic_start_action = "$($VM.AutomaticStartAction)"
        clustered              = [bool]$VM.IsClustered
        replication_mode       = "$($VM.ReplicationMode)"
        fibre_channel_adapters = @($VM.FibreChannelHostBusAdapters | Where-Object { $_ }).Count
        boot_order             = [string[]]$boot.Order
        boot_disk              = "$($boot.Disk)"
        disks                  = @(foreach ($drive in $drives) { ConvertTo-Disk $drive $IsFrozen })
        nics                   = @(foreach ($adapter in $adapters) { ConvertTo-Nic $adapter })
        cds                    = @(foreach ($drive in Get-VMDvdDrive -VM $VM) { if ($drive.Path) { "$($drive.Path)" } })
        other_settings         = [string[]]@(Get-OtherSetting $VM $drives $adapters)
    }
}

$vms = @(Get-VM -Name $Name)
if (-not $vms) { throw "no VM matches '$Name'; list the VMs with Get-VM, as an administrator" }
$directory = [IO.Directory]::CreateDirectory($PSCmdlet.GetUnresolvedProviderPathFromPSPath($Path)).FullName
foreach ($vm in $vms) {
    $isFrozen = $false
    if ($Warm -and "$($vm.State)" -eq 'Running') {
        $isFrozen = New-WarmCheckpoint $vm
        # The VM now writes to other files.
        $vm = Get-VM -Id $vm.Id
    } elseif ("$($vm.State)" -ne 'Off') {
        Write-Warning "$($vm.Name) is $($vm.State); to import it, shut it down and run this script again"
    }
    # Several VMs can have the same name.
    $file = Join-Path $directory ('{0}-{1}.json' -f ($vm.Name -replace '[^\w.-]+', '_'), "$($vm.Id)".Substring(0, 8))
    try {
        [IO.File]::WriteAllText($file, (ConvertTo-Json (ConvertTo-Inventory $vm $isFrozen) -Depth 4) + "`n")
        Get-Item -LiteralPath $file
    } catch {
        Write-Error -ErrorAction Continue "$($vm.Name) is not described, so do not import an older $($file): $_"
    }
}
