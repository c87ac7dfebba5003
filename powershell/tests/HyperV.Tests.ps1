# Tests Export-BellwetherVm.ps1 with functions in place of Hyper-V's cmdlets. The tests of its reader use hyperv.json.
. "$PSScriptRoot/Common.ps1"
$export = "$PSScriptRoot/../../deploy/hyperv/Export-BellwetherVm.ps1"
$scratch = [IO.Directory]::CreateTempSubdirectory('bellwether-').FullName

enum VMState { Running = 2; Off = 3 }
enum OnOffState { On; Off }

$data = [pscustomobject]@{
    Id = 'data'; ControllerType = 'SCSI'; ControllerNumber = 0; ControllerLocation = 0
    Path = 'C:\VMs\data.vhdx'; MaximumIOPS = 500
}
$system = [pscustomobject]@{
    Id = 'system'; ControllerType = 'SCSI'; ControllerNumber = 0; ControllerLocation = 1; Path = 'C:\VMs\system.avhdx'
}
$dvd = @{ Id = 'dvd'; Path = 'C:\setup.iso' }
$access = @{
    MacAddress = '00155D010203'; SwitchName = 'LAN'; MacAddressSpoofing = [OnOffState]::Off
    DhcpGuard = [OnOffState]::On; BandwidthSetting = @{ MaximumBandwidth = 100000000 }
    Vlan = @{ OperationMode = 'Access'; AccessVlanId = 20 }
}
$trunk = @{
    MacAddress = '000000000000'; SwitchName = 'LAN'; MacAddressSpoofing = [OnOffState]::On
    Vlan = @{ OperationMode = 'Trunk'; NativeVlanId = 5; AllowedVlanIdListString = '10,20-29' }
}
$mocks = @{
    Id = [guid]'11111111-0000-0000-0000-000000000000'; Name = 'Büro: SQL'; Notes = "first`r`nsecond"
    State = [VMState]::Off; Generation = 2; ProcessorCount = 4; MemoryStartup = 4GB; DynamicMemoryEnabled = $true
    AutomaticStartAction = 'StartIfRunning'; ReplicationMode = 'None'
    Drives = $system, $data; Adapters = $access, $trunk; Dvds = $dvd, @{ Id = 'empty' }
}, @{
    Id = [guid]'22222222-0000-0000-0000-000000000000'; Name = 'old'; State = [VMState]::Running; Generation = 1
    Drives = @([pscustomobject]@{ ControllerType = 'IDE'; ControllerNumber = 0; ControllerLocation = 0; DiskNumber = 0 })
    Adapters = @(); Dvds = @()
}, @{
    Id = [guid]'33333333-0000-0000-0000-000000000000'; Name = 'web'; State = [VMState]::Running; Generation = 1
    Drives = @([pscustomobject]@{ ControllerType = 'IDE'; ControllerNumber = 0; ControllerLocation = 0; Path = 'C:\web.vhdx' })
    Adapters = @(@{ BandwidthSetting = @{ MinimumBandwidthWeight = 10 }; IsolationSetting = @{ IsolationMode = 'Vlan' } })
    Dvds = @(); FloppyDrive = @{ Path = 'C:\a.vfd' }; AutomaticStartDelay = 30
}
$checkpoints = [Collections.Generic.List[string]]::new()

function Get-VM($Name, $Id) { $mocks | Where-Object { if ($Id) { $_.Id -eq $Id } else { $_.Name -like $Name[0] } } }
function Checkpoint-VM($VM, $SnapshotName) {
    if ($VM.Name -eq 'old') { throw 'a physical disk has no checkpoints' }
    $checkpoints.Add("$($VM.Name): $SnapshotName")
    $VM.Drives[0].Path = 'C:\web_1.avhdx'
}
function Get-VHD($Path) { @{ ParentPath = $Path -replace '_1.avhdx', '.vhdx' } }
function Get-VMHardDiskDrive($VM) { $VM.Drives }
function Get-VMDvdDrive($VM) { $VM.Dvds }
function Get-VMNetworkAdapter($VM) { $VM.Adapters }
function Get-VMNetworkAdapterVlan($VMNetworkAdapter) { $VMNetworkAdapter.Vlan }
function Get-VMProcessor($VM) { @{ Reserve = 0; Maximum = 100; RelativeWeight = 100 } }
function Get-VMSecurity($VM) { @{ TpmEnabled = $VM.Generation -eq 2 } }
function Get-VMSnapshot($VM) { if ($VM.Generation -eq 2) { @{ Name = 'before the update' } } }
function Get-VMComPort($VM) { @{ Path = '' } }
function Get-VMBios($VM) { @{ StartupOrder = 'CD', 'IDE', 'LegacyNetworkAdapter', 'Floppy' } }
function Get-CimInstance($Namespace, $ClassName, $Filter) { @{ BIOSGUID = '{00112233-4455-6677-8899-AABBCCDDEEFF}' } }
function Get-VMFirmware($VM) {
    $order = @{ BootType = 'File' }, @{ BootType = 'Drive'; Device = $dvd }, @{ BootType = 'Network'; Device = $access },
    @{ BootType = 'Drive'; Device = $system }, @{ BootType = 'Drive'; Device = $data }
    @{ SecureBoot = [OnOffState]::On; SecureBootTemplate = 'MicrosoftWindows'; BootOrder = $order }
}

function Get-CompactJson([string] $Path) { Get-Content -LiteralPath $Path -Raw | ConvertFrom-Json | ConvertTo-Json -Depth 9 -Compress }

Test-Case 'a VM of generation 2 is written as its reader expects' {
    $file = & $export -Name 'B*' -Path "$scratch/new [1]"
    Assert-Equal $file.Name 'Büro_SQL-11111111.json'
    Assert-Equal (Get-CompactJson $file.FullName) (Get-CompactJson "$PSScriptRoot/hyperv.json")
}

Test-Case 'lists of one item or none stay lists, and a running VM gives a warning' {
    $file = & $export -Name old -Path $scratch -GuestOS Debian -WarningVariable warning -WarningAction SilentlyContinue
    Assert-Match $warning 'old is Running'
    $json = Get-CompactJson $file.FullName
    Assert-Match $json '"state":"Running","generation":1,"guest_os":"Debian"'
    Assert-Match $json '"boot_order":\["cdrom","disk","network"\]'
    Assert-Match $json '"disks":\[\{"label":"IDE0:0","path":"","frozen_path":"","pass_through":true'
    Assert-Match $json '"nics":\[\],"cds":\[\],"other_settings":\[\]'
}

Test-Case 'settings that are not kept are named, and nothing is changed without -Warm' {
    $json = Get-CompactJson (& $export -Name web -Path $scratch -WarningAction SilentlyContinue).FullName
    Assert-Match $json '"other_settings":\["floppy disk","start delay","minimum bandwidth","network isolation"\]'
    Assert-Match $json '"frozen_path":""'
    Assert-Equal $checkpoints.Count 0
}

Test-Case '-Warm takes a checkpoint of each running VM that allows one' {
    $files = & $export -Path $scratch -Warm -WarningVariable warning -WarningAction SilentlyContinue
    Assert-Match ($checkpoints -join ';') '^web: Bellwether warm import [^;]+$'
    Assert-Match $warning '^old has no checkpoint.*physical disk has no checkpoints$'
    Assert-Equal (Get-CompactJson $files[0].FullName) (Get-CompactJson "$PSScriptRoot/hyperv.json")
    $disk = (Get-Content -LiteralPath $files[2].FullName -Raw | ConvertFrom-Json).disks[0]
    Assert-Equal "$($disk.path) $($disk.frozen_path)" 'C:\web_1.avhdx C:\web.vhdx'
}

Test-Case 'a pattern that matches nothing is an error' {
    Assert-Match $(try { & $export -Name 'x*' -Path $scratch } catch { $_ }) 'no VM matches'
}

Remove-Item $scratch -Recurse
exit $script:failed
